// Passes each new entry of every chat to a listener. It keeps a cursor per chat, and reads from
// history what the copy has skipped.

import type { Chat, ChatHandle } from './chat.js';
import type { ChatClient } from './client.js';
import type { Copy } from './copy.js';
import { ChatError, isInterruption } from './errors.js';
import { type Entry, later, type Part } from './protocol.js';

const LIMIT = 200;

interface Progress {
  cursor: string;
  isReading?: boolean;
}

export class Feed<T extends { readonly id: string }> {
  readonly #client: ChatClient;
  readonly #prefix: string;
  /** Set if the listener gets quiet entries. */
  readonly #quiet?: 'eventsFrom';
  readonly #select: (entries: Entry[]) => T[];
  readonly #listener: (item: T, chat: Chat) => void;
  readonly #chats = new Map<string, Progress>();
  /** Whether the device has had a chat list. The messages before its first list are not new. */
  #hasList: boolean;
  readonly #unsubscribe: () => void;

  constructor(
    client: ChatClient,
    kind: 'messages' | 'events',
    select: (entries: Entry[]) => T[],
    listener: (item: T, chat: Chat) => void,
  ) {
    if (typeof listener !== 'function') {
      throw new ChatError('bad_request', 'the listener must be a function');
    }
    const { cache, cursors, observers } = client.host;
    this.#client = client;
    this.#prefix = `${kind}/`;
    if (kind === 'events') this.#quiet = 'eventsFrom';
    this.#select = select;
    this.#listener = listener;
    const stored = [...cursors.ids].filter(([key]) => key.startsWith(this.#prefix));
    this.#hasList = cache.sync !== undefined || stored.length > 0;
    for (const [key, cursor] of stored) this.#chats.set(key.slice(this.#prefix.length), { cursor });
    for (const [topic, copy] of cache.copies) {
      if (this.#chats.has(topic)) continue;
      // If an earlier listener has left cursors, the user has joined this chat since then.
      this.#begin(topic, stored.length > 0 ? copy.data.joined : copy.position);
    }
    observers.add(this.#update);
    this.#unsubscribe = client.status.subscribe(({ state }) => {
      this.#hasList ||= state === 'online';
      for (const topic of this.#chats.keys()) this.#update(client.chat(topic));
    });
  }

  readonly stop = (): void => {
    this.#client.host.observers.delete(this.#update);
    this.#unsubscribe();
  };

  get #isActive(): boolean {
    const { observers, signal } = this.#client.host;
    return observers.has(this.#update) && !signal.aborted;
  }

  readonly #update = (chat: ChatHandle): void => {
    const { host, topic } = chat;
    const copy = host.copy(topic);
    if (!host.link() || !this.#isActive) return;
    if (!copy) {
      this.#chats.delete(topic);
      host.cursors.set(this.#prefix + topic);
      return;
    }
    const { joined, latest, range } = copy.data;
    const progress =
      this.#chats.get(topic) ?? this.#begin(topic, this.#hasList ? joined : copy.position);
    // The last characters of an id name its cluster, which may have been replaced.
    const isFromOtherCluster =
      progress.cursor > copy.position && progress.cursor.slice(-4) !== joined.slice(-4);
    progress.cursor = isFromOtherCluster ? joined : later(progress.cursor, joined);
    const newestId = later(latest, range?.entries.at(-1)?.id);
    if (progress.isReading || progress.cursor >= newestId) return;
    const part = copy.read(progress.cursor, this.#quiet);
    if (part) this.#pass(chat, progress, part);
    else this.#read(chat, copy, progress);
  };

  #begin(topic: string, cursor: string): Progress {
    const progress = { cursor };
    this.#chats.set(topic, progress);
    this.#client.host.cursors.set(this.#prefix + topic, cursor);
    return progress;
  }

  async #read(chat: ChatHandle, copy: Copy, progress: Progress): Promise<void> {
    const after = progress.cursor;
    progress.isReading = true;
    try {
      const part = await chat.readPage({ after, limit: LIMIT, without_quiet: !this.#quiet });
      this.#pass(chat, progress, part);
    } catch (error) {
      if (!isInterruption(error)) {
        // Without history, only the live messages are known.
        const entries = copy.data.range?.entries.filter((entry) => entry.id > after) ?? [];
        this.#pass(chat, progress, { entries, next: null, cursor: copy.position });
      }
    }
    progress.isReading = false;
    if (progress.cursor !== after) this.#update(chat);
  }

  #pass(chat: ChatHandle, progress: Progress, { entries, cursor }: Part): void {
    const { cursors } = chat.host;
    const key = this.#prefix + chat.topic;
    progress.cursor = cursor;
    // Each call has its own microtask, so one that throws disturbs neither the library nor the
    // others.
    for (const item of this.#select(entries)) {
      queueMicrotask(() => {
        if (!this.#isActive) return;
        cursors.set(key, item.id);
        this.#listener(item, chat);
      });
    }
    // The stored cursor moves to the end of the part only after the listener has got every item.
    queueMicrotask(() => {
      if (this.#isActive) cursors.set(key, cursor);
    });
  }
}
