// Where a client keeps its cache and its outbox.

import { listenersOf, throwIfAborted } from './time.js';

/**
 * A key-value store with locks. Several clients, such as the tabs of a browser, may share one.
 * Values are plain data that JSON can hold.
 */
export interface Store {
  /** Returns the records whose keys begin with the prefix. */
  load(prefix: string): Promise<Map<string, unknown>>;
  /**
   * Writes all records or none, and resolves when they are durable. `undefined` deletes a record.
   * Calls take effect in their order.
   */
  save(records: ReadonlyMap<string, unknown>): Promise<void>;
  /**
   * Resolves when the caller holds the lock. The caller keeps it until the signal is aborted or its
   * process ends. Rejects if the signal is aborted first.
   */
  lock(name: string, signal: AbortSignal): Promise<void>;
  /** Deletes the records of all users, and closes every client of the store, also in other tabs. */
  clear(): Promise<void>;
  /**
   * Until the signal is aborted, calls the listener at each `clear`, before any further write takes
   * effect. A client would otherwise write its records again.
   */
  onClear(listener: () => void, signal: AbortSignal): void;
}

/** A lock that its holder can acquire again, since a browser may take it away without notice. */
export class Lease {
  readonly #store: Store;
  readonly #name: string;
  readonly #signal: AbortSignal;
  #held?: AbortController;

  constructor(store: Store, name: string, signal: AbortSignal) {
    this.#store = store;
    this.#name = name;
    this.#signal = signal;
    listenersOf(signal).add(() => this.#held?.abort());
  }

  /**
   * Waits for the lock, and then reads. Resolves with undefined if the signal is aborted meanwhile,
   * or a later call replaces this one.
   */
  async acquire<T>(read: () => Promise<T>): Promise<T | undefined> {
    this.#held?.abort();
    if (this.#signal.aborted) return undefined;
    this.#held = new AbortController();
    const { signal } = this.#held;
    try {
      await this.#store.lock(this.#name, signal);
      const result = await read();
      return signal.aborted ? undefined : result;
    } catch (error) {
      if (signal.aborted) return undefined;
      throw error;
    }
  }
}

/** A store that ends with the page or the process. */
export function memoryStore(): Store {
  const records = new Map<string, string>();
  /** For each lock, a promise that resolves when its last claimant has released it. */
  const released = new Map<string, Promise<unknown>>();
  const listeners = new Set<() => void>();
  return {
    async load(prefix) {
      const matching = [...records].filter(([key]) => key.startsWith(prefix));
      return new Map(matching.map(([key, json]) => [key, JSON.parse(json)]));
    },
    async save(changes) {
      for (const [key, value] of changes) {
        if (value === undefined) records.delete(key);
        else records.set(key, JSON.stringify(value));
      }
    },
    async lock(name, signal) {
      throwIfAborted(signal);
      const previous = released.get(name);
      const aborted = new Promise<void>((resolve) => listenersOf(signal).add(resolve));
      const own: Promise<unknown> = Promise.all([previous, aborted]).then(() => {
        if (released.get(name) === own) released.delete(name);
      });
      released.set(name, own);
      await Promise.race([previous, aborted]);
      throwIfAborted(signal);
    },
    async clear() {
      listeners.forEach((listener) => listener());
      records.clear();
    },
    onClear(listener, signal) {
      listeners.add(listener);
      listenersOf(signal).add(() => listeners.delete(listener));
    },
  };
}
