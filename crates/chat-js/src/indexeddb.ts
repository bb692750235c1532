// The store of browsers: IndexedDB for the records, and Web Locks between tabs.

import { ChatError } from './errors.js';
import { randomName } from './random.js';
import { memoryStore, type Store } from './store.js';
import { listenersOf, throwIfAborted } from './time.js';

const RECORDS = 'records';
/**
 * The key of a random name, which shows whether the database has been deleted. As a number, it is
 * outside every range of strings.
 */
const GENERATION = 0;

/**
 * A store that survives reloads, and that the tabs of an origin share. It needs HTTPS or localhost,
 * as Web Locks do.
 */
export function indexedDbStore(name = 'magpiemq-chat'): Store {
  if (typeof indexedDB === 'undefined' || !navigator.locks) {
    throw new ChatError(
      'storage',
      'IndexedDB or Web Locks are missing: serve the page over HTTPS or from localhost, or use memoryStore()',
    );
  }
  const database = new Database(name);
  return {
    async load(prefix) {
      const range = IDBKeyRange.bound(prefix, `${prefix}\uffff`);
      const [keys, values] = await database.transact(
        'readonly',
        (records) => [records.getAllKeys(range), records.getAll(range)] as const,
      );
      return new Map(keys.result.map((key, index) => [key as string, values.result[index]]));
    },
    save: (changes) =>
      database.transact('readwrite', (records) => {
        changes.forEach((value, key) => {
          if (value === undefined) records.delete(key);
          else records.put(value, key);
        });
      }),
    lock: (lockName, signal) =>
      new Promise((resolve, reject) => {
        const hold = (): Promise<unknown> => {
          throwIfAborted(signal);
          resolve();
          return new Promise<void>((release) => listenersOf(signal).add(release));
        };
        navigator.locks.request(`${name}/${lockName}`, { signal }, hold).catch(reject);
      }),
    clear: () => database.delete(),
    onClear: (listener, signal) => database.onDelete(listener, signal),
  };
}

/**
 * Each transaction has its own connection, because a frozen tab with an open one would block the
 * deletion. Each also checks the generation, since a page that was frozen or cached gets no event.
 */
class Database {
  readonly #name: string;
  readonly #listeners = memoryStore();
  #clients = 0;
  /** The generation that the current clients have read. Each deletion replaces the object. */
  #known: { generation?: string } = {};

  constructor(name: string) {
    this.#name = name;
  }

  /** Resolves with the result after the commit. Fails if another tab has deleted the database. */
  async transact<T>(mode: IDBTransactionMode, work: (records: IDBObjectStore) => T): Promise<T> {
    const known = this.#known;
    const request = indexedDB.open(this.#name, 1);
    request.onupgradeneeded = () => {
      if (known.generation) this.#refuse(known, request.transaction);
      else request.result.createObjectStore(RECORDS);
    };
    const connection = await resultOf(request);
    let transaction: IDBTransaction;
    try {
      // The first transaction may have to write the generation.
      const needed = known.generation ? mode : 'readwrite';
      transaction = connection.transaction(RECORDS, needed, { durability: 'strict' });
    } finally {
      // This takes effect when the transaction has ended.
      connection.close();
    }
    return new Promise((resolve, reject) => {
      transaction.onabort = () => reject(transaction.error ?? new Error('the store was cleared'));
      const records = transaction.objectStore(RECORDS);
      const stored = records.get(GENERATION);
      stored.onsuccess = () => {
        const generation = (stored.result as string | undefined) ?? randomName();
        if (generation !== (known.generation ?? generation)) {
          this.#refuse(known, transaction);
          return;
        }
        if (!stored.result) records.put(generation, GENERATION);
        const result = work(records);
        transaction.oncomplete = () => {
          known.generation = generation;
          resolve(result);
        };
      };
    });
  }

  async delete(): Promise<void> {
    this.#takeDeletion();
    await resultOf(indexedDB.deleteDatabase(this.#name));
    const channel = new BroadcastChannel(this.#name);
    channel.postMessage('deleted');
    channel.close();
  }

  onDelete(listener: () => void, signal: AbortSignal): void {
    if (signal.aborted) return;
    // A deletion before its start does not concern a client.
    if (this.#clients++ === 0) this.#known = {};
    this.#listeners.onClear(listener, signal);
    const channel = new BroadcastChannel(this.#name);
    // The message may be older than the client, so only the generation decides.
    channel.onmessage = () => this.transact('readonly', () => undefined).catch(() => undefined);
    listenersOf(signal).add(() => {
      this.#clients--;
      channel.close();
    });
  }

  /** Aborts a transaction that was meant for a deleted generation. */
  #refuse(known: object, transaction: IDBTransaction | null): void {
    transaction?.abort();
    if (known === this.#known) this.#takeDeletion();
  }

  #takeDeletion(): void {
    this.#known = {};
    this.#listeners.clear();
  }
}

function resultOf<T>(request: IDBRequest<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
}
