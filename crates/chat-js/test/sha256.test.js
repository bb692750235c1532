import assert from 'node:assert/strict';
import { createHash } from 'node:crypto';
import { test } from 'node:test';
import { sha256 } from '../dist/sha256.js';

test("the digest equals OpenSSL's at every length of the padding, and for the longest name", () => {
  const texts = Array.from({ length: 300 }, (_, length) => [
    'x'.repeat(length),
    '지민😀é'.repeat(length),
  ]).flat();
  for (const text of [...texts, 'y'.repeat(65_535)]) {
    assert.equal(sha256(text), createHash('sha256').update(text).digest('hex'));
  }
});
