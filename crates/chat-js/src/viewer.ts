// Loads an excerpt around a message, and keeps it current. Its reads run one at a time, and a
// result is shown only with its later edits. `Pager` has the reads.

import { type ChatHandle, noMemberOf } from './chat.js';
import { type Copy, PAGE } from './copy.js';
import { ChatError } from './errors.js';
import { type Excerpt, follow, keepOldest } from './excerpt.js';
import type { Link } from './link.js';
import type { Pager } from './pager.js';
import { type Entry, later } from './protocol.js';
import { Alarm } from './time.js';
import { isVisible, type Message, nextExpiry, unexpired } from './timeline.js';

export class Viewer {
  excerpt?: Excerpt;
  error?: ChatError;
  /** The id around which the viewer opens. By default it is the marker, once that is known. */
  anchor: string | undefined;
  readonly #pager: Pager;
  readonly #changed: () => void;
  readonly #expiry: Alarm;
  /**
   * The copy for which the excerpt was read. Once the copy is replaced, any part of the excerpt may
   * be outdated.
   */
  #copy?: Copy;
  /** Whether the excerpt may lack quiet entries, and must be read again once that is possible. */
  #isPartial = false;
  #lostEdits = 0;
  /** A failed read is not repeated for the same connection and copy. */
  #failed?: { link: Link | undefined; copy: Copy };
  #reading?: Promise<void>;

  constructor(pager: Pager, anchor: string | undefined, changed: () => void) {
    const { chat } = pager;
    this.anchor = anchor;
    this.#changed = changed;
    this.#pager = pager;
    this.#expiry = new Alarm(chat.host.signal, () => this.#update(chat));
  }

  get isLoading(): boolean {
    return this.#reading !== undefined;
  }

  /** The excerpt's entries, without those that have expired or were cleared. */
  get entries(): Entry[] {
    const { host, topic } = this.#pager.chat;
    const entries = unexpired(this.excerpt?.entries ?? [], Date.now() + host.cache.skew);
    return host.copy(topic)?.uncleared(entries) ?? [];
  }

  get messages(): Message[] {
    return this.#pager.chat.show(this.entries, this.excerpt?.reactionsFrom);
  }

  /**
   * Called when a subscriber comes or goes. An unused viewer drops its excerpt, since it would miss
   * deletes. It first waits for a microtask, because React may resubscribe at each render.
   */
  takeUse(isUsed: () => boolean): void {
    const { chat } = this.#pager;
    chat.host.observers.add(this.#update);
    this.#pager.isActive = true;
    this.#update(chat);
    queueMicrotask(() => {
      if (isUsed()) return;
      chat.host.observers.delete(this.#update);
      this.#pager.isActive = false;
      this.#update(chat);
    });
  }

  async load(side: 'older' | 'newer'): Promise<void> {
    while (this.#reading) await this.#reading;
    const { excerpt } = this;
    const copy = this.#copy;
    if (excerpt && copy) {
      await this.#read(copy, () => this.#pager.extend(copy, excerpt, side, PAGE));
    }
    if (this.error) throw this.error;
  }

  readonly #update = (chat: ChatHandle): void => {
    if (chat !== this.#pager.chat) return;
    const { host, topic } = chat;
    const copy = this.#pager.isActive ? host.copy(topic) : undefined;
    const known = this.#copy?.data;
    const isSameMembership =
      copy && copy.data.joined === known?.joined && copy.data.scope === known.scope;
    if (!isSameMembership) {
      this.excerpt = undefined;
      this.#copy = undefined;
    }
    if (this.#failed?.copy !== copy || this.#failed?.link !== host.link()) this.#forgetFailure();
    if (!copy && this.#pager.isActive && host.link()) {
      this.error = noMemberOf(topic);
    }
    if (copy && !this.#reading) this.#advance(copy);
    this.#expiry.set(nextExpiry(this.entries) - host.cache.skew);
    this.#changed();
  };

  #advance(copy: Copy): void {
    const { chat, max, wantsEvents, hasSkipped } = this.#pager;
    const { host } = chat;
    // A window waits for the chat list, because the stored marker and range may be outdated.
    if (!this.excerpt && !max && host.status.get().state === 'connecting') return;
    this.anchor ??= copy.data.read;
    const { anchor } = this;
    const { range, latest } = copy.data;
    this.#isPartial ||= !!this.excerpt && this.#lostEdits !== copy.lostEdits;
    this.#lostEdits = copy.lostEdits;
    const isOutdated =
      this.#copy !== copy || ((this.#isPartial || (wantsEvents && hasSkipped)) && host.link());
    const excerpt = isOutdated ? undefined : this.excerpt;
    const part = excerpt && copy.read(excerpt.cursor, 'reactionsFrom');
    if (part) {
      this.excerpt = follow(excerpt, this.#pager.select(part.entries), part.cursor, max);
      return;
    }
    const reachesAnchor =
      range && copy.read(anchor) && anchor <= later(range.cursor, copy.data.read);
    // The range of the copy needs no request, so the viewer also opens offline.
    if (!this.excerpt && reachesAnchor) {
      const upToAnchor = range.entries.filter((entry) => entry.id <= anchor && isVisible(entry));
      const start = upToAnchor.at(-(max ?? PAGE))?.id;
      const older = start ?? range.older;
      const { cursor, reactionsFrom = '' } = range;
      const isPartial = reactionsFrom > (older ?? '');
      if (!host.link() || (cursor >= latest && !isPartial)) {
        const entries = range.entries.filter((entry) => entry.id >= (start ?? ''));
        this.excerpt = keepOldest({ entries, older, newer: null, cursor, reactionsFrom }, max);
        this.#copy = copy;
        this.#isPartial = isPartial;
        return;
      }
    }
    const isBehind = !excerpt || excerpt.cursor < latest;
    if (isBehind && !this.#failed) {
      this.#read(copy, async () => {
        if (excerpt) return this.#pager.amend(copy, excerpt);
        this.#isPartial = true;
        const opened = await this.#pager.open(copy, anchor, this.entries.filter(isVisible));
        this.#isPartial = false;
        return opened;
      });
    }
  }

  #forgetFailure(): void {
    this.#failed = undefined;
    this.error = undefined;
  }

  #read(copy: Copy, read: () => Promise<Excerpt>): Promise<void> {
    const link = this.#pager.chat.host.link();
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
      this.#update(this.#pager.chat);
    };
    this.#changed();
    this.#reading = run();
    return this.#reading;
  }
}
