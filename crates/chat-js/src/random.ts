import { sha256 } from './sha256.js';

let pool = '';

/**
 * Returns 16 hexadecimal digits, for keys and client ids. React Native has no `crypto`, and there
 * the digest hides the state of `Math.random`.
 */
export function randomName(): string {
  const secureBytes = globalThis.crypto?.getRandomValues?.(new Uint8Array(8));
  pool = sha256([pool, Date.now(), Math.random(), secureBytes].join());
  return pool.slice(0, 16);
}
