// `@magpiemq/chat/sqlite`: the store of phones and of Node. The application opens the database, so
// the library depends on no driver.

import { ChatError, toChatError } from './errors.js';
import { memoryStore, type Store } from './store.js';

/** A database of `expo-sqlite`. */
export interface ExpoDatabase {
  execAsync(sql: string): Promise<unknown>;
  runAsync(sql: string, parameter: string): Promise<unknown>;
  getAllAsync(sql: string, parameter: string): Promise<unknown[]>;
}

/** A database of `node:sqlite` or `better-sqlite3`. */
export interface NodeDatabase {
  exec(sql: string): unknown;
  prepare(sql: string): { run(parameter: string): unknown; all(parameter: string): unknown[] };
}

interface StoredRow {
  key: string;
  value: string;
}

// A write-ahead log would keep deleted text, and under an exclusive lock so would the default
// journal. The trigger makes a save one statement, so no transaction stays open while a phone
// suspends JavaScript.
const SETUP = `
  PRAGMA journal_mode = TRUNCATE;
  PRAGMA synchronous = FULL;
  PRAGMA secure_delete = ON;
  PRAGMA temp_store = MEMORY;
  BEGIN EXCLUSIVE;
  PRAGMA locking_mode = EXCLUSIVE;
  COMMIT;
  CREATE TABLE IF NOT EXISTS magpiemq_records (key TEXT PRIMARY KEY, padding BLOB, value TEXT);
  CREATE TRIGGER IF NOT EXISTS magpiemq_delete AFTER INSERT ON magpiemq_records WHEN new.value IS NULL
    BEGIN DELETE FROM magpiemq_records WHERE key = new.key; END;`;
// The byte FF sorts after every character of UTF-8.
const LOAD =
  "SELECT key, value FROM (SELECT ? AS prefix), magpiemq_records WHERE key >= prefix AND key < prefix || x'ff'";
// `secure_delete` misses the copies that remain when SQLite rebalances a page. The padding moves
// each value to overflow pages, which it does erase.
const SAVE =
  'REPLACE INTO magpiemq_records SELECT key, zeroblob(page_size), value FROM pragma_page_size, json_each(?)';

const stores = new WeakMap<object, Store>();

/**
 * A store that survives restarts. Give it a file of its own, and open that once: the store locks
 * the file until the database is closed. Returns the same store for the same database, and several
 * clients may share it.
 */
export function sqliteStore(database: ExpoDatabase | NodeDatabase): Store {
  const known = stores.get(database);
  if (known) return known;
  const driver = driverOf(database);
  // No other process can use the file, so locks in memory suffice.
  const { clear: announceClear, lock, onClear } = memoryStore();
  let last: Promise<unknown> = Promise.resolve();
  let isSetUp = false;

  /** Runs one task at a time, because Expo runs concurrent statements in any order. */
  function inTurn<T>(work: () => Promise<T>): Promise<T> {
    const result = last.then(async () => {
      try {
        if (!isSetUp) await driver.execAsync(SETUP);
        isSetUp = true;
        return await work();
      } catch (error) {
        const isLocked = String(error).includes('database is locked');
        throw toChatError(
          error,
          'storage',
          isLocked ? 'another process or connection uses the SQLite file' : 'SQLite has failed',
        );
      }
    });
    last = result.catch(() => undefined);
    return result;
  }

  const store: Store = {
    async load(prefix) {
      const rows = (await inTurn(() => driver.getAllAsync(LOAD, prefix))) as StoredRow[];
      return new Map(rows.map(({ key, value }) => [key, JSON.parse(value)]));
    },
    async save(changes) {
      const records = Object.fromEntries(
        [...changes].map(([key, value]) => [key, JSON.stringify(value) ?? null]),
      );
      await inTurn(() => driver.runAsync(SAVE, JSON.stringify(records)));
    },
    async clear() {
      await Promise.all([
        announceClear(),
        inTurn(() => driver.execAsync('DELETE FROM magpiemq_records')),
      ]);
    },
    lock,
    onClear,
  };
  stores.set(database, store);
  return store;
}

function driverOf(database: ExpoDatabase | NodeDatabase): ExpoDatabase {
  if ('execAsync' in Object(database)) return database as ExpoDatabase;
  const node = database as NodeDatabase;
  if (!node?.prepare) {
    throw new ChatError(
      'bad_request',
      'sqliteStore needs an open database of expo-sqlite, node:sqlite or better-sqlite3',
    );
  }
  return {
    execAsync: async (sql) => node.exec(sql),
    runAsync: async (sql, parameter) => node.prepare(sql).run(parameter),
    getAllAsync: async (sql, parameter) => node.prepare(sql).all(parameter),
  };
}
