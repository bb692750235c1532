import assert from 'node:assert/strict';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';
import { gzipSync } from 'node:zlib';
import { build } from 'esbuild';

async function sizeOf(...modules) {
  const stdin = {
    contents: modules.map((name) => `export * from './${name}.js';`).join(''),
    resolveDir: fileURLToPath(new URL('../dist', import.meta.url)),
  };
  const { outputFiles } = await build({
    stdin,
    bundle: true,
    minify: true,
    format: 'esm',
    external: ['mqtt'],
    write: false,
  });
  return gzipSync(outputFiles[0].contents).length;
}

test('a bundle has at most 20 kB gzipped beside MQTT.js', async (context) => {
  const size = await sizeOf('index');
  context.diagnostic(`${size} bytes`);
  assert.ok(size <= 20_000, `${size} bytes`);
});

test('windows and events add at most 3.1 kB', async (context) => {
  const size = (await sizeOf('index', 'window', 'events')) - (await sizeOf('index'));
  context.diagnostic(`${size} bytes`);
  assert.ok(size <= 3100, `${size} bytes`);
});

test('posts add at most 2 kB', async (context) => {
  const size = (await sizeOf('index', 'posts')) - (await sizeOf('index'));
  context.diagnostic(`${size} bytes`);
  assert.ok(size <= 2000, `${size} bytes`);
});
