// Every kind of store, in Node.

import 'fake-indexeddb/auto';
import { randomUUID } from 'node:crypto';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import { setImmediate as nextTurn } from 'node:timers/promises';
import { indexedDbStore, memoryStore } from '../dist/index.js';
import { sqliteStore } from '../dist/sqlite.js';

/** Each call returns a new, empty store. The directory must exist. */
export const STORES = {
  memory: () => memoryStore(),
  SQLite: (directory) => sqliteStore(openDatabase(join(directory, `${randomUUID()}.db`))),
  IndexedDB: () => indexedDbStore(randomUUID()),
};

/**
 * `SQLITE` names a native driver, as in the suite `expo`. The default needs neither a compiler nor
 * Node 22: it is SQLite in WebAssembly, behind Expo's methods.
 */
export function openDatabase(file) {
  const driver = createRequire(import.meta.url)(process.env.SQLITE ?? 'node-sqlite3-wasm');
  if (process.env.SQLITE) return new (driver.DatabaseSync ?? driver)(file, { timeout: 0 });
  const database = new driver.Database(file);
  let calls = 0;
  const later =
    (method) =>
    async (...parameters) => {
      // A call can overtake an earlier one, as in Expo's thread pool.
      for (let turns = calls++ % 3; turns >= 0; turns--) await nextTurn();
      return database[method](...parameters);
    };
  return {
    execAsync: later('exec'),
    runAsync: later('run'),
    getAllAsync: later('all'),
    exec: (sql) => database.exec(sql),
    close: () => database.close(),
  };
}

// Node 20 has no Web Locks. This suffices for a holder that keeps its lock until the signal is
// aborted.
const { lock } = memoryStore();
globalThis.navigator ??= {};
navigator.locks ??= { request: (name, { signal }, hold) => lock(name, signal).then(hold) };
