// The process of one client, which the system can freeze or kill between any two steps.

import { AsyncLocalStorage } from 'node:async_hooks';

const current = new AsyncLocalStorage();
const { setTimeout } = globalThis;
globalThis.setTimeout = (callback, ms, ...rest) => {
  const tab = current.getStore();
  return setTimeout(() => {
    const wait = tab?.frozen ?? tab?.stoppedTimers;
    if (wait) wait.then(() => callback(...rest));
    else callback(...rest);
  }, ms);
};

export class Tab {
  /**
   * While the tab is frozen, the promise that it wakes. Its timers and the results of its store
   * wait for that.
   */
  frozen = undefined;
  /** While only its timers are stopped, as on Android, the promise that they run again. */
  stoppedTimers = undefined;
  #wake;
  #startTimers;
  #isKilled = false;
  #held = [];
  /** Ends the client at once. `close` would still connect to send the outbox. */
  #end;

  constructor(store) {
    const call = async (run) => {
      const result = this.#isKilled || (await run());
      await this.frozen;
      return this.#isKilled ? new Promise(() => {}) : result;
    };
    const untilKilled = (signal) => {
      const held = new AbortController();
      this.#held.push(held);
      if (signal.aborted) held.abort();
      signal.addEventListener('abort', () => held.abort());
      return held.signal;
    };
    this.store = {
      load: (prefix) => call(() => store.load(prefix)),
      save: (records) => call(() => store.save(records)),
      lock: (name, signal) => call(() => store.lock(name, untilKilled(signal))),
      onClear: (listener, signal) => {
        this.#end = listener;
        store.onClear(listener, untilKilled(signal));
      },
    };
  }

  run(start) {
    return current.run(this, start);
  }

  freeze() {
    this.frozen ??= new Promise((resolve) => {
      this.#wake = resolve;
    });
  }

  wake() {
    this.frozen = undefined;
    this.#wake?.();
  }

  stopTimers() {
    this.stoppedTimers ??= new Promise((resolve) => {
      this.#startTimers = resolve;
    });
  }

  startTimers() {
    this.stoppedTimers = undefined;
    this.#startTimers?.();
  }

  /** It writes nothing more, and loses its locks. */
  kill() {
    this.#isKilled = true;
    this.#held.forEach((held) => held.abort());
    this.#end();
  }
}
