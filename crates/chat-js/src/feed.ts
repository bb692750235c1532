// Passes each new entry of every chat to a listener. It keeps a cursor per chat, and reads from history what the copy has skipped.

import type { Chat, ChatHandle } from './chat.js';
import type { ChatClient } from './client.js';
import type { Copy } from './copy.js';
import { ChatError } from './errors.js';
import type { Entry } from './protocol.js';
import { isInterruption, type Part, readCopy, readPage } from './reader.js';

const LIMIT = 200;

interface Progress {
  readonly joined: string;
  cursor: string;
  isReading?: boolean;
}

export class Feed<T> {
  readonly #client: ChatClient;
  readonly #select: (entries: Entry[]) => T[];
  readonly #listener: (item: T, chat: Chat) => void;
  readonly #chats = new Map<string, Progress>();
  /** What precedes a device's first list is not new. */
  #hasList: boolean;
  readonly #unsubscribe: () => void;

  constructor(client: ChatClient, select: (entries: Entry[]) => T[], listener: (item: T, chat: Chat) => void) {
    if (typeof listener !== 'function') throw new ChatError('bad_request', 'the listener must be a function');
    const { cache, observers } = client.host;
    this.#client = client;
    this.#select = select;
    this.#listener = listener;
    this.#hasList = cache.sync !== undefined;
    for (const [topic, copy] of cache.copies) this.#chats.set(topic, { joined: copy.data.joined, cursor: copy.position });
    this.#unsubscribe = client.status.subscribe(({ state }) => (this.#hasList ||= state === 'online'));
    observers.add(this.#update);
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
    if (!copy) return void this.#chats.delete(topic);
    const { joined, latest, range } = copy.data;
    let progress = this.#chats.get(topic);
    if (progress?.joined !== joined) this.#chats.set(topic, (progress = { joined, cursor: this.#hasList ? joined : copy.position }));
    if (progress.isReading || (progress.cursor >= latest && progress.cursor >= (range?.entries.at(-1)?.id ?? ''))) return;
    const part = readCopy(copy, progress.cursor);
    if (part) this.#pass(chat, progress, part);
    else void this.#read(chat, copy, progress);
  };

  async #read(chat: ChatHandle, copy: Copy, progress: Progress): Promise<void> {
    const after = progress.cursor;
    progress.isReading = true;
    try {
      this.#pass(chat, progress, await readPage(chat, { after, limit: LIMIT }));
    } catch (error) {
      // Without history, only the live messages are known.
      const entries = copy.data.range?.entries.filter((entry) => entry.id > after) ?? [];
      if (!isInterruption(error)) this.#pass(chat, progress, { entries, next: null, cursor: copy.position });
    }
    progress.isReading = false;
    if (progress.cursor !== after) this.#update(chat);
  }

  #pass(chat: ChatHandle, progress: Progress, { entries, cursor }: Part): void {
    progress.cursor = cursor;
    // Each call has its own microtask, so one that throws disturbs neither the library nor the others.
    for (const item of this.#select(entries)) queueMicrotask(() => this.#isActive && this.#listener(item, chat));
  }
}
