// SHA-256 (FIPS 180-4) for short names. ADR 48 explains why it is not a dependency.

import { toUtf8 } from './bytes.js';

type Words = [number, number, number, number, number, number, number, number];

const BLOCK_BYTES = 64;

/** The standard derives its constants from the first 64 primes. */
const primes: number[] = [];
for (let candidate = 2; primes.length < 64; candidate++) {
  if (primes.every((prime) => candidate % prime !== 0)) primes.push(candidate);
}

/** The first 32 bits of the fractional part. */
const fraction = (root: number): number => (root * 2 ** 32) >>> 0;
const rotate = (word: number, bits: number): number => (word >>> bits) | (word << (32 - bits));
const mix = (word: number, first: number, second: number): number =>
  rotate(word, first) ^ rotate(word, second);

/** Returns the digest in hexadecimal. */
export function sha256(text: string): string {
  // The padding is a 1 bit, zeros, and the length in bits as 8 bytes.
  const bytes = [...toUtf8(text), 0x80];
  const padded = new Uint8Array(Math.ceil((bytes.length + 8) / BLOCK_BYTES) * BLOCK_BYTES);
  const view = new DataView(padded.buffer);
  padded.set(bytes);
  view.setUint32(padded.length - 4, (bytes.length - 1) * 8);

  let hash = primes.slice(0, 8).map((prime) => fraction(Math.sqrt(prime)));
  for (let offset = 0; offset < padded.length; offset += BLOCK_BYTES) {
    const schedule: number[] = [];
    let state = hash;
    for (const [round, prime] of primes.entries()) {
      const word = round < 16 ? view.getUint32(offset + round * 4) : nextWord(schedule);
      schedule.push(word);
      state = nextState(state as Words, fraction(Math.cbrt(prime)) + word);
    }
    hash = hash.map((word, index) => (word + (state[index] ?? 0)) >>> 0);
  }
  return hash.map((word) => word.toString(16).padStart(8, '0')).join('');
}

/** Extends the message schedule (section 6.2.2, step 1). */
function nextWord(schedule: readonly number[]): number {
  const earlier = (rounds: number): number => schedule.at(-rounds) ?? 0;
  const sigma0 = mix(earlier(15), 7, 18) ^ (earlier(15) >>> 3);
  const sigma1 = mix(earlier(2), 17, 19) ^ (earlier(2) >>> 10);
  return (earlier(16) + sigma0 + earlier(7) + sigma1) >>> 0;
}

/** One round, with the standard's names for the working variables (section 6.2.2, step 3). */
function nextState([a, b, c, d, e, f, g, h]: Words, input: number): Words {
  const sum0 = mix(a, 2, 13) ^ rotate(a, 22);
  const sum1 = mix(e, 6, 11) ^ rotate(e, 25);
  const choice = (e & f) ^ (~e & g);
  const majority = (a & b) ^ (a & c) ^ (b & c);
  const temporary = h + sum1 + choice + input;
  return [(temporary + sum0 + majority) >>> 0, a, b, c, (d + temporary) >>> 0, e, f, g];
}
