// The store of browsers: IndexedDB for the records, and Web Locks between tabs.

import { ChatError } from './errors.js';
import { memoryStore, type Store } from './store.js';
import { listenersOf, throwIfAborted } from './time.js';

const RECORDS = 'records';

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
  const { clear: announceClear, onClear } = memoryStore();
  const transact = transactionsOf(name, announceClear);
  return {
    async load(prefix) {
      const range = IDBKeyRange.bound(prefix, `${prefix}\uffff`);
      const [keys, values] = await transact(
        'readonly',
        (records) => [records.getAllKeys(range), records.getAll(range)] as const,
      );
      return new Map(keys.result.map((key, index) => [key as string, values.result[index]]));
    },
    save: (changes) =>
      transact('readwrite', (records) => {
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
    async clear() {
      await resultOf(indexedDB.deleteDatabase(name));
    },
    onClear,
  };
}

/**
 * Returns a function that runs a transaction, and resolves with its result after the commit. That
 * function opens the database when needed. `onDelete` is called before any tab deletes it.
 */
function transactionsOf(name: string, onDelete: () => void) {
  let opened: Promise<IDBDatabase> | undefined;
  let clears = 0;

  async function open(): Promise<IDBDatabase> {
    const request = indexedDB.open(name, 1);
    request.onupgradeneeded = () => request.result.createObjectStore(RECORDS);
    const database = await resultOf(request);
    // The deletion in `clear` waits until every tab has handled this.
    database.onversionchange = () => {
      clears++;
      onDelete();
      opened = undefined;
      database.close();
    };
    return database;
  }

  async function transact<T>(
    mode: IDBTransactionMode,
    work: (records: IDBObjectStore) => T,
    isRetry = false,
  ): Promise<T> {
    opened ??= open();
    const used = opened;
    const clearsBefore = clears;
    try {
      const database = await used;
      const transaction = database.transaction(RECORDS, mode, { durability: 'strict' });
      const result = work(transaction.objectStore(RECORDS));
      return await new Promise((resolve, reject) => {
        transaction.oncomplete = () => resolve(result);
        transaction.onabort = () => reject(transaction.error);
      });
    } catch (error) {
      if (isRetry || clears !== clearsBefore) throw error;
      // Browsers close the database when the user clears the site's data, and some also close it
      // while a page is in the background.
      if (opened === used) opened = undefined;
      used.then((database) => database.close()).catch(() => undefined);
      return transact(mode, work, true);
    }
  }

  return transact;
}

function resultOf<T>(request: IDBRequest<T>): Promise<T> {
  return new Promise((resolve, reject) => {
    request.onsuccess = () => resolve(request.result);
    request.onerror = () => reject(request.error);
  });
}
