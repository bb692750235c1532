// The position of the listeners in each chat. These records are separate from the cache, because
// the cache is ahead of the listeners and can be dropped.

import type { Store } from './store.js';

export class Cursors {
  /** Message ids, by the kind of listener and the topic. */
  readonly ids = new Map<string, string>();
  /** Resolves when the writes so far have ended. */
  saved?: Promise<unknown>;
  readonly #store: Store;
  readonly #prefix: string;
  readonly #signal: AbortSignal;
  readonly #report: (error?: unknown) => void;
  #changed = new Map<string, string | undefined>();

  constructor(
    store: Store,
    prefix: string,
    signal: AbortSignal,
    report: (error?: unknown) => void,
  ) {
    this.#store = store;
    this.#prefix = prefix;
    this.#signal = signal;
    this.#report = report;
  }

  async start(): Promise<void> {
    for (const [key, id] of await this.#store.load(this.#prefix)) {
      this.ids.set(key.slice(this.#prefix.length), id as string);
    }
  }

  /** Without an id, it deletes the cursor. Changes that come during a write share the next one. */
  set(key: string, id?: string): void {
    if (this.ids.get(key) === id) return;
    if (id) this.ids.set(key, id);
    else this.ids.delete(key);
    if (this.#changed.size === 0) this.saved = this.#save().catch(this.#report);
    this.#changed.set(this.#prefix + key, id);
  }

  async #save(): Promise<void> {
    await this.saved;
    const records = this.#changed;
    this.#changed = new Map();
    if (!this.#signal.aborted) await this.#store.save(records);
  }
}
