// The packed package, installed outside the checkout, runs the commands and the example of its
// README.

import assert from 'node:assert/strict';
import { execFile } from 'node:child_process';
import { mkdirSync, readFileSync, symlinkSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';
import { promisify } from 'node:util';
import { Cluster, eventually, MAGPIE } from './rig.js';

const PACKAGE = fileURLToPath(new URL('../..', import.meta.url));
const README = readFileSync(join(PACKAGE, 'README.md'), 'utf8');
const block = (language) => README.split(`\`\`\`${language}\n`)[1].split('```')[0];
const run = promisify(execFile);

function runCommands({ home, nodes }) {
  symlinkSync(MAGPIE, join(home, 'magpie'));
  return run('sh', ['-ec', block('sh')], {
    env: { PATH: `${home}:${process.env.PATH}`, MAGPIE_HTTP_LISTEN: `127.0.0.1:${nodes[0].http}` },
  });
}

test("the packed package runs its README's example, and has its types", async (context) => {
  const cluster = await Cluster.start(1, '', runCommands);
  context.after(() => cluster.stop());
  const cwd = join(cluster.home, 'project');
  mkdirSync(cwd);
  writeFileSync(join(cwd, 'package.json'), '{}');
  const packFlags = ['--json', '--ignore-scripts', '--pack-destination', cwd];
  const packed = await run('npm', ['pack', ...packFlags], { cwd: PACKAGE });
  const [{ filename }] = JSON.parse(packed.stdout);
  await run(
    'npm',
    ['install', '--prefix', cwd, '--prefer-offline', '--no-audit', '--no-fund', filename],
    { cwd },
  );

  assert.ok(block('js').trim().split('\n').length <= 20);
  writeFileSync(
    join(cwd, 'chat.mjs'),
    block('js').replaceAll(/:188\d/g, `:${cluster.nodes[0].mqtt}`),
  );
  const [ann, ben] = ['ann', 'ben'].map((user) =>
    run(process.execPath, ['chat.mjs', user], {
      cwd,
      env: { PASSWORD: 'correct horse' },
      timeout: 90_000,
    }),
  );
  let shown = '';
  ben.child.stdout.on('data', (text) => {
    shown += text;
  });
  ann.child.stdin.end('안녕, Ben\n');
  await eventually(() => assert.match(shown, /^ann: 안녕, Ben$/m));
  ben.child.stdin.end();
  // Both end by themselves, so a closed client leaves no timer and no socket.
  assert.deepEqual(
    (await Promise.all([ann, ben])).map(({ stderr }) => stderr),
    ['', ''],
  );

  const typed =
    "import type { Chat } from '@magpiemq/chat';\nexport const text = (chat: Chat): number => chat.messages.get()[0].text;\n";
  writeFileSync(join(cwd, 'typed.mts'), typed);
  const flags = ['--strict', '--noEmit', '--skipLibCheck', '--module', 'nodenext', 'typed.mts'];
  await assert.rejects(run(join(PACKAGE, 'node_modules/.bin/tsc'), flags, { cwd }), {
    stdout: /^typed.mts\(2,\d+\): error TS2322: Type 'string \| undefined'/,
  });
});
