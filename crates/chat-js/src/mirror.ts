// Keeps the cache in the store. Each tab has its own cache in memory, and only the tab that holds
// the lock writes, so the stored cache is always consistent.

import type { Cache } from './cache.js';
import { Copy, type CopyData } from './copy.js';
import { randomName } from './random.js';
import { Lease, type Store } from './store.js';

/** Rises when copies gain fields, which only a whole list brings. 0.6.0 writes none. */
const VERSION = 1;

interface ListRecord {
  version?: number;
  sync?: string;
  created: number;
  /**
   * The number of chats, which reveals missing records. A browser may delete them while a client
   * continues to write its changes.
   */
  count: number;
  /** Changes with every write. */
  revision: string;
}

export class Mirror {
  readonly #cache: Cache;
  readonly #store: Store;
  readonly #prefix: string;
  readonly #signal: AbortSignal;
  readonly #lease: Lease;
  readonly #report: (error?: unknown) => void;
  /** The topics whose records differ from the cache. */
  #changed = new Set<string>();
  #revision?: string;
  #isWriter = false;
  #isQueued = false;
  #written = Promise.resolve();

  /** `report` is called after each write, with its error if it has failed. */
  constructor(
    cache: Cache,
    store: Store,
    prefix: string,
    signal: AbortSignal,
    report: (error?: unknown) => void,
  ) {
    this.#cache = cache;
    this.#store = store;
    this.#prefix = prefix;
    this.#signal = signal;
    this.#lease = new Lease(store, prefix, signal);
    this.#report = report;
  }

  /**
   * Fills the cache from the store. Writing begins when this tab gets the lock, and ends when the
   * signal is aborted.
   */
  async start(): Promise<void> {
    const { list, chats } = await this.#load();
    for (const data of chats) this.#cache.copies.set(data.topic, new Copy(this.#cache.user, data));
    const isWhole = list?.version === VERSION && list.count === chats.length;
    this.#cache.sync = isWhole ? list.sync : undefined;
    this.#cache.created = list?.created ?? Infinity;
    this.#revision = list?.revision;
    this.claim();
  }

  /** Stops writing until this tab has got the lock, or has got it again. */
  claim(): void {
    this.#isWriter = false;
    this.#takeOver().catch(this.#report);
  }

  /**
   * Writes these chats and the list's `sync` in one transaction. Changes that come during a write
   * share the next one.
   */
  write(topics: Iterable<string>): void {
    for (const topic of topics) this.#changed.add(topic);
    if (!this.#isWriter || this.#isQueued) return;
    this.#isQueued = true;
    this.#written = this.#written.then(() => this.#save());
  }

  /** Resolves when the writes so far have ended. */
  flush(): Promise<void> {
    return this.#written;
  }

  async #takeOver(): Promise<void> {
    const stored = await this.#lease.acquire(() => this.#load());
    if (!stored) return;
    const { list, chats } = stored;
    this.#isWriter = true;
    const isUnchanged = list?.revision === this.#revision;
    const storedTopics = chats.map((data) => data.topic);
    this.write(isUnchanged ? [] : [...storedTopics, ...this.#cache.copies.keys()]);
  }

  async #load(): Promise<{ list: ListRecord | undefined; chats: CopyData[] }> {
    const records = await this.#store.load(this.#prefix);
    const list = records.get(`${this.#prefix}list`) as ListRecord | undefined;
    records.delete(`${this.#prefix}list`);
    return { list, chats: [...records.values()] as CopyData[] };
  }

  async #save(): Promise<void> {
    this.#isQueued = false;
    if (this.#signal.aborted || !this.#isWriter) return;
    const { copies, sync, created } = this.#cache;
    const topics = this.#changed;
    this.#changed = new Set();
    const records = new Map<string, unknown>();
    for (const topic of topics) {
      records.set(`${this.#prefix}chat/${topic}`, copies.get(topic)?.stored);
    }
    const list: ListRecord = {
      version: VERSION,
      sync,
      created,
      count: copies.size,
      revision: randomName(),
    };
    records.set(`${this.#prefix}list`, created === Infinity ? undefined : list);
    try {
      await this.#store.save(records);
      this.#report();
    } catch (error) {
      // The next write must include these chats, or its `sync` would skip their changes.
      for (const topic of topics) this.#changed.add(topic);
      this.#report(error);
    }
  }
}
