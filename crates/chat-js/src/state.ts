// Snapshots that a user interface subscribes to.

/**
 * An immutable snapshot that changes over time. It is a Svelte store, and fits React's
 * `useSyncExternalStore(state.subscribe, state.get)`.
 */
export interface State<T> {
  /** Returns the same object until the content changes. So do the elements of a list. */
  readonly get: () => T;
  /** Calls the listener now and after each change. Returns the function that unsubscribes. */
  readonly subscribe: (listener: (value: T) => void) => () => void;
}

/** A state that is computed when it is read, so that a burst of changes costs one snapshot. */
export class Derived<T> implements State<T> {
  readonly #compute: () => T;
  readonly #onUse: () => void;
  readonly #subscribers = new Set<{ listener: (value: T) => void; seen: T }>();
  #snapshot!: T;
  /** The snapshot and its elements, by their JSON. */
  #parts = new Map<string, unknown>();
  #isCurrent = false;

  /** `onUse` is called whenever a subscriber has come or gone. */
  constructor(compute: () => T, onUse = (): void => undefined) {
    this.#compute = compute;
    this.#onUse = onUse;
  }

  get isUsed(): boolean {
    return this.#subscribers.size > 0;
  }

  readonly get = (): T => {
    if (!this.#isCurrent) {
      const value = this.#compute();
      const oldParts = this.#parts;
      const reuse = (part: unknown): unknown => {
        const json = JSON.stringify(part);
        const reused = oldParts.get(json) ?? part;
        this.#parts.set(json, reused);
        return reused;
      };
      this.#parts = new Map();
      this.#snapshot = reuse(Array.isArray(value) ? value.map(reuse) : value) as T;
      this.#isCurrent = true;
    }
    return this.#snapshot;
  };

  readonly subscribe = (listener: (value: T) => void): (() => void) => {
    const subscriber = { listener, seen: this.get() };
    this.#subscribers.add(subscriber);
    this.#onUse();
    listener(subscriber.seen);
    return () => {
      if (this.#subscribers.delete(subscriber)) this.#onUse();
    };
  };

  invalidate(): void {
    this.#isCurrent = false;
    // Each listener has its own microtask, so one that throws disturbs neither the library nor the
    // others.
    for (const subscriber of this.#subscribers) {
      queueMicrotask(() => {
        if (!this.#subscribers.has(subscriber)) return;
        const snapshot = this.get();
        if (snapshot === subscriber.seen) return;
        subscriber.seen = snapshot;
        subscriber.listener(snapshot);
      });
    }
  }
}
