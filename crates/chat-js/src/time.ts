// Timers that end with a signal, so that a closed client keeps no process alive.

import { ChatError } from './errors.js';

const RETRY_FIRST_MS = 250;
const RETRY_LAST_MS = 15_000;
/** Timers stop while a device sleeps, so a distant deadline is checked against the clock again. */
const RECHECK_MS = 60_000;

/** The listeners of each signal. Node warns when more than ten are added to the signal itself. */
const listeners = new WeakMap<AbortSignal, Set<() => void>>();

export function listenersOf(signal: AbortSignal): Set<() => void> {
  const known = listeners.get(signal);
  if (known) return known;
  const added = new Set<() => void>();
  signal.addEventListener('abort', () => added.forEach((listener) => listener()));
  listeners.set(signal, added);
  return added;
}

/** React Native's signals lack `throwIfAborted`. */
export function throwIfAborted(signal: AbortSignal): void {
  if (signal.aborted) throw new ChatError('closed', 'the client is closed');
}

/** Resolves after the time, or as soon as the signal is aborted. */
export function sleep(ms: number, signal: AbortSignal): Promise<void> {
  if (signal.aborted) return Promise.resolve();
  return new Promise((resolve) => {
    const end = (): void => {
      clearTimeout(timer);
      listenersOf(signal).delete(end);
      resolve();
    };
    const timer = setTimeout(end, ms);
    listenersOf(signal).add(end);
  });
}

/** A growing delay with jitter, so that the devices of a failed node do not all return at once. */
export const backoff = (failures: number): number =>
  Math.min(RETRY_FIRST_MS * 2 ** failures, RETRY_LAST_MS) * (0.5 + Math.random());

/** Calls a function when the clock reaches a time, unless the signal is aborted. */
export class Alarm {
  readonly #signal: AbortSignal;
  readonly #ring: () => void;
  readonly #cancel = (): void => this.set(Infinity);
  #timer?: ReturnType<typeof setTimeout>;

  constructor(signal: AbortSignal, ring: () => void) {
    this.#signal = signal;
    this.#ring = ring;
  }

  /** Replaces the previous time. `Infinity` cancels it. */
  set(time: number): void {
    clearTimeout(this.#timer);
    listenersOf(this.#signal).delete(this.#cancel);
    if (time === Infinity || this.#signal.aborted) return;
    listenersOf(this.#signal).add(this.#cancel);
    const delay = Math.max(0, Math.min(time - Date.now(), RECHECK_MS));
    this.#timer = setTimeout(() => {
      if (Date.now() >= time) this.#ring();
      else this.set(time);
    }, delay);
  }
}
