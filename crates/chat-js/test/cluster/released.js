// The libraries of earlier releases, bundled from the history of this repository.

import { execFileSync } from 'node:child_process';
import { build } from 'esbuild';

const COMMITS = {
  '0.5.0': 'c9471d7abcc1b81c2da365c2662258e603c0458d',
  '0.6.0': '7e6aa0b51dfa91e1a0097e6f13b163a58171a18a',
};
const HASHES = `import { createHash } from 'node:crypto';
export const sha256 = (bytes) => createHash('sha256').update(bytes).digest(), utf8ToBytes = Buffer.from, bytesToHex = (bytes) => Buffer.from(bytes).toString('hex');`;

const git = (...words) =>
  execFileSync('git', words, { cwd: new URL('.', import.meta.url), encoding: 'utf8' });

/** The reason to skip a test that needs one, or false. */
export const lacksRelease =
  git('rev-parse', '--is-shallow-repository').trim() === 'true' &&
  'this shallow clone may not have the earlier releases';

export async function importRelease(release) {
  const setup = ({ onResolve, onLoad }) => {
    onResolve({ filter: /^(mqtt|node:)/ }, ({ path }) => ({
      path: import.meta.resolve(path),
      external: true,
    }));
    onResolve({ filter: /./ }, ({ path }) => ({ path, namespace: 'released' }));
    onLoad({ filter: /^@noble/ }, () => ({ contents: HASHES }));
    onLoad({ filter: /./ }, ({ path }) => ({
      contents: git('show', `${COMMITS[release]}:crates/chat-js/src/${path.slice(2, -3)}.ts`),
      loader: 'ts',
    }));
  };
  const { outputFiles } = await build({
    entryPoints: ['./index.js'],
    bundle: true,
    format: 'esm',
    write: false,
    plugins: [{ name: 'released', setup }],
  });
  return import(`data:text/javascript,${encodeURIComponent(outputFiles[0].text)}`);
}
