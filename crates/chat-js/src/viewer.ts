// Loads an excerpt around a message, and keeps it current. Its reads run one at a time, and a
// result is shown only with its later edits.

import type { ChatHandle } from './chat.js';
import { type Copy, PAGE } from './copy.js';
import { ChatError } from './errors.js';
import { type Excerpt, follow, keepNewest, keepOldest } from './excerpt.js';
import type { Link } from './link.js';
import { type Entry, later } from './protocol.js';
import { readCopy, readPage } from './reader.js';
import { Alarm } from './time.js';
import { isVisible, merge, nextExpiry, unexpired } from './timeline.js';

/** The largest page. Together with the earlier pages, it must fit into an excerpt. */
const LIMIT_MAX = 500;

export class Viewer {
  excerpt?: Excerpt;
  error?: ChatError;
  /** The id around which the viewer opens. By default it is the marker, once that is known. */
  anchor: string | undefined;
  readonly #chat: ChatHandle;
  /** The number of messages to keep. It is 1 for a quote, and undefined for a window. */
  readonly #max: number | undefined;
  readonly #changed: () => void;
  readonly #expiry: Alarm;
  /**
   * The copy for which the excerpt was read. Once the copy is replaced, any part of the excerpt may
   * be outdated.
   */
  #copy?: Copy;
  /** A failed read is not repeated for the same connection and copy. */
  #failed?: { link: Link | undefined; copy: Copy };
  #reading?: Promise<void>;

  constructor(chat: ChatHandle, anchor: string | undefined, changed: () => void, max?: number) {
    this.#chat = chat;
    this.anchor = anchor;
    this.#changed = changed;
    this.#max = max;
    this.#expiry = new Alarm(chat.host.signal, () => this.#update(chat));
  }

  get isLoading(): boolean {
    return this.#reading !== undefined;
  }

  /** The excerpt's entries, without those that have expired or were cleared. */
  get entries(): Entry[] {
    const { host, topic } = this.#chat;
    const entries = unexpired(this.excerpt?.entries ?? [], Date.now() + host.cache.skew);
    return host.copy(topic)?.uncleared(entries) ?? [];
  }

  /**
   * Called when a subscriber comes or goes. An unused viewer drops its excerpt, since it would miss
   * deletes. It first waits for a microtask, because React may resubscribe at each render.
   */
  takeUse(isUsed: () => boolean): void {
    const { observers } = this.#chat.host;
    observers.add(this.#update);
    this.#update(this.#chat);
    queueMicrotask(() => {
      if (isUsed() || !this.#isActive) return;
      observers.delete(this.#update);
      this.#update(this.#chat);
    });
  }

  async load(side: 'older' | 'newer'): Promise<void> {
    while (this.#reading) await this.#reading;
    const { excerpt } = this;
    const copy = this.#copy;
    if (excerpt && copy) {
      await this.#read(copy, async () => {
        const extending =
          side === 'older' ? this.#prepend(copy, excerpt, PAGE) : this.#append(excerpt, PAGE);
        return this.#amend(copy, await extending);
      });
    }
    if (this.error) throw this.error;
  }

  get #isActive(): boolean {
    return this.#chat.host.observers.has(this.#update);
  }

  readonly #update = (chat: ChatHandle): void => {
    if (chat !== this.#chat) return;
    const { host, topic } = chat;
    const copy = this.#isActive ? host.copy(topic) : undefined;
    const known = this.#copy?.data;
    const isSameMembership =
      copy && copy.data.joined === known?.joined && copy.data.scope === known.scope;
    if (!isSameMembership) {
      this.excerpt = undefined;
      this.#copy = undefined;
    }
    if (this.#failed?.copy !== copy || this.#failed?.link !== host.link()) this.#forgetFailure();
    if (!copy && this.#isActive && host.link()) {
      this.error = new ChatError('not_authorized', `the user is no member of ${topic}`);
    }
    if (copy && !this.#reading) this.#advance(copy);
    this.#expiry.set(nextExpiry(this.entries) - host.cache.skew);
    this.#changed();
  };

  #advance(copy: Copy): void {
    const { host } = this.#chat;
    // A window waits for the chat list, because the stored marker and range may be outdated.
    if (!this.excerpt && !this.#max && host.status.get().state === 'connecting') return;
    this.anchor ??= copy.data.read;
    const { anchor } = this;
    const { range, latest } = copy.data;
    const excerpt = this.#copy === copy ? this.excerpt : undefined;
    const part = readCopy(copy, excerpt?.cursor ?? anchor);
    if (excerpt && part) {
      this.excerpt = follow(excerpt, part.entries, part.cursor, this.#max);
      return;
    }
    const reachesAnchor = part && range && anchor <= later(range.cursor, copy.data.read);
    // The range of the copy needs no request, so the viewer also opens offline.
    if (!this.excerpt && reachesAnchor && (range.cursor >= latest || !host.link())) {
      const upToAnchor = range.entries.filter((entry) => entry.id <= anchor && isVisible(entry));
      const start = upToAnchor.at(-(this.#max ?? PAGE))?.id;
      const entries = range.entries.filter((entry) => entry.id >= (start ?? ''));
      const older = start ?? range.older;
      this.excerpt = keepOldest({ entries, older, newer: null, cursor: range.cursor }, this.#max);
      this.#copy = copy;
      return;
    }
    const isBehind = !excerpt || excerpt.cursor < latest;
    if (isBehind && !this.#failed) {
      this.#read(copy, async () => {
        const opened = excerpt ?? (await this.#open(copy, anchor));
        return this.#amend(copy, opened);
      });
    }
  }

  #forgetFailure(): void {
    this.#failed = undefined;
    this.error = undefined;
  }

  #read(copy: Copy, read: () => Promise<Excerpt>): Promise<void> {
    const link = this.#chat.host.link();
    const run = async (): Promise<void> => {
      try {
        this.excerpt = await read();
        this.#copy = copy;
        this.#forgetFailure();
      } catch (error) {
        if (!(error instanceof ChatError)) throw error;
        this.error = error;
        this.#failed = { link: link?.isOpen ? link : undefined, copy };
      }
      this.#reading = undefined;
      this.#update(this.#chat);
    };
    this.#changed();
    this.#reading = run();
    return this.#reading;
  }

  /** Reads the messages around the anchor, or reads the shown messages again. */
  async #open(copy: Copy, anchor: string): Promise<Excerpt> {
    const shown = this.excerpt?.entries.filter(isVisible) ?? [];
    const start = shown[0]?.id ?? anchor;
    // `after` excludes its id, so the page must begin at the preceding entry.
    const { entries, next } = await readPage(this.#chat, { before: start, limit: 1 });
    const newer = entries[0]?.id ?? next ?? '';
    const empty = { entries: [], older: newer ? start : null, newer, cursor: newer };
    const excerpt = await this.#append(empty, this.#max ?? Math.max(shown.length, PAGE));
    if (this.#max || shown.length > 0) return excerpt;
    // A new window also shows some messages before its anchor.
    return this.#prepend(copy, excerpt, PAGE / 2);
  }

  async #prepend(copy: Copy, excerpt: Excerpt, count: number): Promise<Excerpt> {
    let added: Entry[] = [];
    let { older } = excerpt;
    let limit = count;
    while (older !== null && added.length < count && this.#isActive) {
      const page = await readPage(this.#chat, { before: older, limit });
      added = [...page.entries.filter(isVisible), ...added];
      older = page.next;
      limit = Math.min(limit * 2, LIMIT_MAX);
    }
    const first = added[0];
    const last = added.at(-1);
    let amended: Excerpt | undefined;
    if (first && last) {
      amended = await this.#amend(copy, {
        entries: added,
        older,
        newer: last.id,
        cursor: first.id,
      });
    }
    const entries = merge(excerpt.entries, amended?.entries ?? []);
    return keepOldest({ ...excerpt, entries, older });
  }

  async #append(excerpt: Excerpt, count: number): Promise<Excerpt> {
    let result = excerpt;
    let added = 0;
    let limit = count;
    while (result.newer !== null && added < count && this.#isActive) {
      const request = result.newer ? { after: result.newer, limit } : { from: 0, limit };
      const page = await readPage(this.#chat, request);
      added += page.entries.filter(isVisible).length;
      const entries = merge(result.entries, page.entries);
      result = keepNewest({ ...result, entries, newer: page.next, cursor: page.cursor });
      // Pages grow while they are full of reactions.
      limit = Math.min(limit * 2, LIMIT_MAX);
    }
    return keepOldest(result, this.#max);
  }

  /** Reads what follows the cursor, until the copy has the rest. */
  async #amend(copy: Copy, excerpt: Excerpt): Promise<Excerpt> {
    let result = excerpt;
    while (true) {
      const { latest, range } = copy.data;
      const isCopyCurrent = range && range.cursor >= latest;
      let part = isCopyCurrent ? readCopy(copy, result.cursor) : undefined;
      part ??= await readPage(this.#chat, {
        after: result.cursor,
        amends_upto: result.newer ?? undefined,
        limit: LIMIT_MAX,
      });
      result = follow(result, part.entries, part.next ?? later(part.cursor, latest), this.#max);
      if (!part.next || !this.#isActive) return result;
    }
  }
}
