// SHA-256 (FIPS 180-4) for short names. ADR 61 says why this is no library.

import { toUtf8 } from './bytes.js';

type Words = [number, number, number, number, number, number, number, number];

const primes: number[] = [];
for (let number = 2; primes.length < 64; number++)
  if (primes.every((prime) => number % prime)) primes.push(number);

/** The first 32 bits of the fractional part. */
const fraction = (root: number): number => (root * 2 ** 32) >>> 0;
const rotate = (word: number, bits: number): number => (word >>> bits) | (word << (32 - bits));
const mix = (word: number, first: number, second: number): number =>
  rotate(word, first) ^ rotate(word, second);

/** In hexadecimal. */
export function sha256(text: string): string {
  const bytes = [...toUtf8(text), 0x80];
  const padded = new Uint8Array((bytes.length + 8 + 63) & -64);
  const view = new DataView(padded.buffer);
  padded.set(bytes);
  view.setUint32(padded.length - 4, (bytes.length - 1) * 8);
  let hash = primes.slice(0, 8).map((prime) => fraction(Math.sqrt(prime)));
  for (let block = 0; block < padded.length; block += 64) {
    const schedule: number[] = [];
    const w = (back: number): number => schedule.at(-back) ?? 0;
    let state = hash;
    for (const [round, prime] of primes.entries()) {
      const [a, b, c, d, e, f, g, h] = state as Words;
      schedule.push(
        round < 16
          ? view.getUint32(block + round * 4)
          : (w(16) +
              (mix(w(15), 7, 18) ^ (w(15) >>> 3)) +
              w(7) +
              (mix(w(2), 17, 19) ^ (w(2) >>> 10))) >>>
              0,
      );
      const sum =
        h +
        (mix(e, 6, 11) ^ rotate(e, 25)) +
        ((e & f) ^ (~e & g)) +
        fraction(Math.cbrt(prime)) +
        w(1);
      state = [
        (sum + (mix(a, 2, 13) ^ rotate(a, 22)) + ((a & b) ^ (a & c) ^ (b & c))) >>> 0,
        a,
        b,
        c,
        (d + sum) >>> 0,
        e,
        f,
        g,
      ];
    }
    hash = hash.map((word, index) => (word + (state[index] ?? 0)) >>> 0);
  }
  return hash.map((word) => word.toString(16).padStart(8, '0')).join('');
}
