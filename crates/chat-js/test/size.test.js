import assert from 'node:assert/strict';
import { test } from 'node:test';
import { fileURLToPath } from 'node:url';
import { gzipSync } from 'node:zlib';
import { build } from 'esbuild';

test('a bundle has at most 15 kB gzipped beside MQTT.js', async (context) => {
  const entryPoints = [fileURLToPath(new URL('../dist/index.js', import.meta.url))];
  const { outputFiles } = await build({ entryPoints, bundle: true, minify: true, format: 'esm', external: ['mqtt'], write: false });
  const size = gzipSync(outputFiles[0].contents).length;
  context.diagnostic(`${size} bytes`);
  assert.ok(size <= 15_000, `${size} bytes`);
});
