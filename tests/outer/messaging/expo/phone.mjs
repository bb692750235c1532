// Runs Metro's bundle in an empty JavaScript context. Node supplies only the native parts of a phone: Hermes's globals, timers, sockets and SQLite.

import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { DatabaseSync } from 'node:sqlite';
import { createContext, runInContext } from 'node:vm';

export class Phone {
  /** Android stops all timers while an app is in the background. */
  hasTimers = true;
  #sockets = new Map();
  #database;
  #isKilled = false;
  #context;

  /** `prepare` is a script that runs before the library loads. */
  constructor(prepare = '') {
    const timer = (set) => (callback, ms) => Number(set(() => this.#isKilled || !this.hasTimers || callback(), ms));
    this.#context = createContext({
      atob,
      btoa,
      TextEncoder,
      console,
      performance: { now: () => performance.now() },
      queueMicrotask,
      setTimeout: timer(setTimeout),
      setInterval: timer(setInterval),
      clearTimeout,
      clearInterval,
      nativeModuleProxy: { PlatformConstants: {}, WebSocketModule: this.#webSocketModule() },
    });
    runInContext(readFileSync('library.bundle', 'utf8'), this.#context, 'library.bundle');
    this.library = this.evaluate(`${prepare}; loadLibrary()`);
    for (const name of ['crypto', 'TextDecoder', 'EventTarget', 'Buffer', 'structuredClone', 'document', 'process.nextTick']) {
      assert.equal(this.evaluate(`typeof ${name}`), 'undefined', name);
    }
  }

  get isConnected() {
    return [...this.#sockets.values()].some((socket) => socket.readyState === WebSocket.OPEN);
  }

  evaluate(script) {
    return runInContext(script, this.#context);
  }

  /** Returns a store on the methods of `expo-sqlite`. */
  openStore(file) {
    const database = (this.#database = new DatabaseSync(file));
    return this.library.sqliteStore({
      execAsync: async (sql) => database.exec(sql),
      runAsync: async (sql, parameter) => database.prepare(sql).run(parameter),
      getAllAsync: async (sql, parameter) => database.prepare(sql).all(parameter),
    });
  }

  /** Ends the app without notice, as a phone's operating system does. */
  kill() {
    this.#isKilled = true;
    this.#database.close();
    this.#sockets.forEach((socket) => socket.close());
  }

  /** The native half of React Native's `WebSocket`. */
  #webSocketModule() {
    return {
      connect: (url, protocols, _options, id) => {
        const emit = (name, fields) => this.#isKilled || this.#context.__rctDeviceEventEmitter.emit(name, { id, ...fields });
        const socket = new WebSocket(url, protocols);
        socket.binaryType = 'arraybuffer';
        socket.onopen = () => emit('websocketOpen', { protocol: socket.protocol });
        socket.onmessage = ({ data }) => emit('websocketMessage', { type: 'binary', data: Buffer.from(data).toString('base64') });
        socket.onerror = ({ message }) => emit('websocketFailed', { message });
        socket.onclose = ({ code, reason }) => emit('websocketClosed', { code, reason });
        this.#sockets.set(id, socket);
      },
      sendBinary: (base64, id) => this.#sockets.get(id).send(Buffer.from(base64, 'base64')),
      close: (code, reason, id) => this.#sockets.get(id).close(code, reason),
    };
  }
}
