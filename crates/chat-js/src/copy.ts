// A device's copy of one chat: its row of the list, and one unbroken range of its history. It says
// which page it needs next, and has no I/O and no clock.

import {
  type Entry,
  hasPayload,
  later,
  type Marks,
  type Page,
  type PageRequest,
  type Row,
  toEntry,
} from './protocol.js';
import {
  isRemoval,
  isVisible,
  merge,
  type Message,
  newestOf,
  nextExpiry,
  toMessages,
  unexpired,
} from './timeline.js';

/** Unread counts stop here. */
export const COUNT_MAX = 99;
/** The number of messages to load when a chat opens, and at each call of `loadOlder`. */
export const PAGE = 50;
/**
 * The number of messages that the store and a closed chat keep. It exceeds `COUNT_MAX`, so that the
 * range shows whether more messages are unread than are counted.
 */
const KEPT = 100;
/** The number of messages that an open chat keeps beyond the requested ones. */
const KEPT_OPEN = 1000;
/** Bounds the edits, deletes and reactions of a range. */
const ENTRIES_PER_MESSAGE = 20;
/**
 * A closed chat that has missed more entries than this begins again with the newest page. An open
 * one continues until its range is full.
 */
const CATCH_UP = 200;

/** A row of the chat list. */
export interface ChatSummary {
  readonly topic: string;
  /** The newest message, without its reactions. */
  readonly newest: Message | undefined;
  /** The number of messages from others after the marker, up to 99. */
  readonly unread: number;
  /** How many of those mention the user. */
  readonly mentions: number;
  /** Whether there may be more than `unread`. */
  readonly more: boolean;
  /** The marker: the user has read all messages up to this id. */
  readonly read: string;
  /** The end of the mute in Unix milliseconds, which may have passed. */
  readonly mutedUntil: number | undefined;
}

interface Range {
  entries: Entry[];
  /** Nothing is missing up to this id. */
  cursor: string;
  /** History continues before this id. It is null if the range has the oldest message. */
  older: string | null;
}

/** Plain data, for the store. */
export interface CopyData {
  topic: string;
  joined: string;
  scope: string;
  /**
   * The newest entry that `unread` and `newest` reflect. A range whose cursor is lower must catch
   * up.
   */
  latest: string;
  read: string;
  unread: number;
  mentions?: number;
  more: boolean;
  mutedUntil: number | undefined;
  /** The newest message and its edits. */
  newest: Entry[];
  /** Orders a chat that has no message. */
  time: number;
  /** Whether `unread` or `newest` may be wrong until the range is long enough to correct them. */
  isUncertain: boolean;
  /**
   * The user has cleared the chat up to this id on this device. It hides messages until the list
   * replaces the copy.
   */
  cleared?: string;
  /** The latest time at which messages were removed for their expiry. */
  expired?: number;
  /** Only in the records of 0.5.0. The outbox now has these. */
  unsent?: Marks;
  range?: Range;
}

export class Copy {
  /** The number of messages that the user wants to see, and 0 while the chat is closed. */
  wanted = 0;
  /** The marks that the broker has not confirmed. */
  unsent: Marks = {};
  /**
   * An open chat shows these entries while its range is fetched again, so that the screen changes
   * only once.
   */
  outdated?: readonly Entry[];

  constructor(
    readonly user: string,
    readonly data: CopyData,
  ) {}

  static of(user: string, row: Row, time: number): Copy {
    const { topic, joined, scope } = row;
    // `takeRow` sets the other fields.
    const copy = new Copy(user, { topic, joined, scope, time } as CopyData);
    copy.takeRow(row);
    return copy;
  }

  /** The entries to show. A chat that was never opened has at least its newest message. */
  get entries(): readonly Entry[] {
    const { range, newest } = this.data;
    const current = range?.entries.some(isVisible) ? range.entries : newest;
    return this.uncleared(this.outdated ?? current);
  }

  get hasOlder(): boolean {
    return this.data.range?.older !== null;
  }

  /** An id that precedes all messages that are published from now on. */
  get position(): string {
    const { joined, latest, range } = this.data;
    return later(later(joined, latest), range?.cursor);
  }

  get summary(): ChatSummary {
    const { topic, newest, unread, mentions = 0, more, read, mutedUntil } = this.data;
    return {
      topic,
      newest: toMessages(this.uncleared(newest))[0],
      unread,
      mentions,
      more,
      read,
      mutedUntil,
    };
  }

  /** The time at which `expire` has something to do. */
  get nextExpiry(): number {
    const { newest, range } = this.data;
    return nextExpiry([...newest, ...(range?.entries ?? []), ...(this.outdated ?? [])]);
  }

  /** The record for the store. It has no cleared message. */
  get stored(): CopyData {
    const { range, newest, cleared = '' } = this.data;
    const hasCleared = [...newest, ...(range?.entries ?? [])].some((entry) => entry.id <= cleared);
    // A tab that runs 0.5.0 needs `unsent`.
    const stored = { ...this.data, unsent: {} };
    if (hasCleared) return { ...stored, range: undefined, newest: [], isUncertain: true };
    return { ...stored, range: range && trimmed(range, KEPT) };
  }

  /** Takes a row with the same `joined` and `scope`. */
  takeRow(row: Row): void {
    const { data } = this;
    const newest = [row.newest, row.newest_edit].filter((message) => message !== null).map(toEntry);
    const { read, unread, mentions, more, upto, incomplete } = row;
    const knownMarker = data.read;
    Object.assign(data, {
      latest: row.latest ?? '',
      read,
      unread,
      mentions,
      more,
      mutedUntil: row.muted_until_ms ?? undefined,
      newest,
    });
    // A row does not say when its mentions expire, so their messages must be loaded.
    data.isUncertain = !!mentions;
    // Without history, the device cannot find out what it has missed.
    if (upto === null && !incomplete) data.range = undefined;
    // The row can start a range without a request. That range collects the later messages, so the
    // chat can be opened offline.
    const isRowCurrent = upto !== null && upto >= data.latest && !incomplete;
    if (!data.range && isRowCurrent && newest.every(hasPayload)) {
      data.range = { entries: newest, cursor: upto, older: row.newest?.id ?? null };
    }
    // The answer to a later marker can overtake the list.
    this.takeMarks({ read: knownMarker });
  }

  /** Takes all of the user's own marks that the broker has not confirmed. */
  mark(unsent: Marks): void {
    this.unsent = unsent;
    if (unsent.clear) this.data.cleared = unsent.clear;
    this.takeMarks({});
  }

  /** Takes a notice. The marks that are not confirmed yet take precedence. */
  takeMarks(marks: Marks): void {
    const { data, unsent } = this;
    const { muted_until_ms: mutedUntil } = { ...marks, ...unsent };
    if (mutedUntil !== undefined) data.mutedUntil = mutedUntil || undefined;
    const unsentRead = later(unsent.read ?? '', unsent.clear);
    let read = later(data.read, marks.read);
    // An id that the device does not know yet may be a mistake, and the marker never moves back.
    if (unsentRead <= this.position) read = later(read, unsentRead);
    if (read > data.read) {
      data.read = read;
      const hasReadAll = read >= (data.newest[0]?.id ?? data.latest);
      if (hasReadAll) {
        data.unread = 0;
        data.mentions = 0;
        data.more = false;
      } else {
        data.isUncertain = true;
      }
    }
    this.#settle();
  }

  takeLive(entry: Entry): void {
    const { data } = this;
    const isNew = entry.id > data.latest;
    // A range that is behind gets the entry from a page. Adding it now would leave a hole.
    if (data.range && data.range.cursor >= data.latest && entry.id > data.range.cursor) {
      data.range = { ...data.range, entries: merge(data.range.entries, [entry]), cursor: entry.id };
    }
    if (!isNew) return;
    data.range ??= { entries: [entry], cursor: entry.id, older: entry.id };
    data.latest = entry.id;
    this.#replaceNewest(merge(data.newest, [entry]));
    data.isUncertain ||= isRemoval(entry) && data.unread > 0;
    if (this.#isUnread(entry)) {
      data.more ||= data.unread === COUNT_MAX;
      // The oldest of the counted messages drops out, and may have been a mention.
      data.isUncertain ||= data.more && !!data.mentions;
      data.unread = Math.min(data.unread + 1, COUNT_MAX);
      data.mentions = (data.mentions ?? 0) + this.#countMentions([entry]);
    }
    this.#settle();
  }

  /** The page to request, if any. Only one request may be in flight. */
  get nextRequest(): PageRequest | undefined {
    const { range, latest, isUncertain } = this.data;
    if (!range) return isUncertain || this.wanted > 0 ? { limit: PAGE } : undefined;
    if (range.cursor < latest) return { limit: CATCH_UP, after: range.cursor };
    const shown = range.entries.filter(isVisible).length;
    const hasEnough = !isUncertain && shown >= this.wanted;
    if (range.older === null || this.#isFull(range) || hasEnough) return undefined;
    // Pages grow while they are full of reactions.
    return { limit: Math.min(PAGE + range.entries.length - shown, 1000), before: range.older };
  }

  /** Ignores a page that no longer joins the range. */
  takePage(request: PageRequest, page: Page): void {
    const { data } = this;
    const { range } = data;
    const added = page.messages.map(toEntry);
    const entries = merge(range?.entries ?? [], added);
    const removals = added.filter(isRemoval);
    this.#replaceNewest(merge(data.newest, removals));
    if (!range) {
      if (!request.after && !request.before) {
        data.range = { entries, cursor: page.upto ?? data.latest, older: page.next };
      }
    } else if (request.before === range.older) {
      data.range = { ...range, entries, older: page.next };
    } else if (request.after === range.cursor) {
      const isShown = this.wanted > 0 && range.entries.some(isVisible);
      const hasMore = page.next !== null && page.messages.length >= request.limit;
      const isTooFarBehind = hasMore && (!isShown || this.#isFull({ ...range, entries }));
      if (page.gap || isTooFarBehind) {
        if (isShown) this.outdated ??= merge(range.entries, removals);
        data.range = undefined;
        data.isUncertain = true;
      } else {
        data.range = { ...range, entries, cursor: later(range.cursor, page.next ?? page.upto) };
      }
    }
    // Some of the messages that the row has counted may have expired since.
    const reachesMarker = !request.after && (page.next ?? '') <= data.read;
    data.isUncertain ||= data.unread > 0 && reachesMarker;
    this.#settle();
  }

  /** Takes the broker's final refusal of a page. */
  takeRefusal(request: PageRequest): void {
    this.outdated = undefined;
    if (request.after) this.data.range = undefined;
  }

  expire(now: number): void {
    const { data } = this;
    this.#replaceNewest(unexpired(data.newest, now));
    this.outdated &&= unexpired(this.outdated, now);
    data.range &&= { ...data.range, entries: unexpired(data.range.entries, now) };
    data.expired = Math.max(data.expired ?? 0, now);
    data.isUncertain ||= data.unread > 0;
    this.#settle();
  }

  get #limit(): number {
    if (this.wanted > 0) return this.wanted + KEPT_OPEN;
    // Own messages must not displace those that the row counts.
    const { range, read } = this.data;
    const ownAfterMarker = (range?.entries ?? []).filter(
      (entry) => entry.id > read && entry.sender === this.user && isVisible(entry),
    );
    return Math.min(KEPT + ownAfterMarker.length, KEPT_OPEN);
  }

  /**
   * If the newest message or its edit is gone without a successor, only the range can tell what
   * precedes it.
   */
  #replaceNewest(entries: Entry[]): void {
    const { data } = this;
    const before = data.newest.at(-1)?.id ?? '';
    data.newest = newestOf(entries);
    data.isUncertain ||= (data.newest.at(-1)?.id ?? '') < before;
  }

  #isFull({ entries }: Range): boolean {
    return (
      entries.length >= this.#limit * ENTRIES_PER_MESSAGE ||
      entries.filter(isVisible).length >= this.#limit
    );
  }

  #isUnread(entry: Entry): boolean {
    return isVisible(entry) && entry.id > this.data.read && entry.sender !== this.user;
  }

  #countMentions(entries: readonly Entry[]): number {
    return entries.filter((entry) => entry.mentions?.includes(this.user)).length;
  }

  uncleared(entries: readonly Entry[]): Entry[] {
    return entries.filter((entry) => entry.id > (this.data.cleared ?? ''));
  }

  /** Corrects the row from the range where that is possible, and bounds the range. */
  #settle(): void {
    const { data } = this;
    const { range } = data;
    if (!range) return;
    if (data.isUncertain && range.cursor >= data.latest) this.#correctRow(range);
    data.range = trimmed(range, this.#limit);
    if (!this.nextRequest) this.outdated = undefined;
  }

  /** Recounts the row from the range, unless that is too short and can still grow. */
  #correctRow(range: Range): void {
    const { data } = this;
    const unread = range.entries.filter((entry) => this.#isUnread(entry));
    const reachesMarker = range.older === null || range.older <= data.read;
    const exceedsCount = unread.length > COUNT_MAX;
    const newest = newestOf(range.entries);
    const hasNewest = newest.length > 0;
    const isComplete = range.older === null || (hasNewest && (reachesMarker || exceedsCount));
    if (!isComplete && !this.#isFull(range)) return;
    // A page can be ahead of the live messages, which must not count again.
    data.latest = later(data.latest, range.entries.at(-1)?.id);
    data.unread = Math.min(unread.length, COUNT_MAX);
    data.mentions = this.#countMentions(unread.slice(-COUNT_MAX));
    data.more = !reachesMarker || exceedsCount;
    data.isUncertain = false;
    if (isComplete || hasNewest) data.newest = newest;
  }
}

function trimmed(range: Range, messages: number): Range {
  const oldestShown = range.entries.filter(isVisible).at(-messages);
  const start = Math.max(
    oldestShown ? range.entries.indexOf(oldestShown) : 0,
    range.entries.length - messages * ENTRIES_PER_MESSAGE,
  );
  const oldest = range.entries[start];
  if (start === 0 || !oldest) return range;
  return { ...range, entries: range.entries.slice(start), older: oldest.id };
}
