// A device's copy of one chat: its row of the list, and one unbroken range of its history. It says
// which page it needs next, and has no I/O and no clock.

import { type Mentioned, withMentions } from './mentions.js';
import { privateAfter } from './private.js';
import {
  EDITS,
  type Entry,
  hasPayload,
  later,
  type Marks,
  MENTION,
  type Page,
  type PageRequest,
  type Part,
  type Row,
  toEntry,
} from './protocol.js';
import {
  before,
  EVENTS_MAX,
  type Horizons,
  justAfter,
  QUIET_MAX,
  QUIET_PAGE,
  withBoundedQuiet,
} from './quiet.js';
import {
  isEvent,
  isQuiet,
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
/** Bounds the edits and deletes of a range. */
const ENTRIES_PER_MESSAGE = 20;
/**
 * A closed chat that has missed more entries than this begins again with the newest page. An open
 * one continues until its range is full, or it has read `QUIET_MAX` quiet entries.
 */
const CATCH_UP = 200;

/** A row of the chat list. */
export interface ChatSummary {
  readonly topic: string;
  /** The newest message, without its reactions. */
  readonly newest: Message | undefined;
  /** The number of messages from others after the marker, up to 99. */
  readonly unread: number;
  /** How many unread messages mention the user, up to 99. With `more`, older ones count too. */
  readonly mentions: number;
  /**
   * The sender of each of those mentions, once its message is loaded. Use it to ignore the mentions
   * of blocked users.
   */
  readonly mentionedBy: readonly (string | undefined)[];
  /** Whether there may be more than `unread`. */
  readonly more: boolean;
  /** The marker: the user has read all messages up to this id. */
  readonly read: string;
  /** The end of the mute in Unix milliseconds. */
  readonly mutedUntil: number | undefined;
  /** Whether the user may publish. It is true if the broker is too old to say. */
  readonly mayPublish: boolean;
  /** The backend's text on the user's membership. */
  readonly data: string | undefined;
  /** The user's own text, from `setPrivate`. */
  readonly private: string | undefined;
}

/** A page that a copy needs. */
export interface Need {
  readonly request: PageRequest;
  /** Set if the page is to fill in the quiet entries that precede this horizon. */
  readonly fills?: { readonly kind: keyof Horizons; readonly horizon: string };
  /** Set if the page is to find only the older mentions, or the predecessors of lost edits. */
  readonly finds?: 'mentions' | 'edits';
}

interface Range extends Horizons {
  entries: Entry[];
  /** Nothing is missing up to this id. */
  cursor: string;
  /** History continues before this id. It is null if the range has the oldest message. */
  older: string | null;
  /** Whether a page may have left out superseded edits. */
  lacksEdits?: boolean;
  /** An edit is gone, and the one that it has superseded may be missing between these ids. */
  lost?: { after: string; before: string };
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
  /** The unread mentions, which the row counts only among the newest messages. */
  mentioned?: Mentioned;
  /** The last markers that the broker has confirmed to this device. */
  marked?: Marks;
  mutedUntil: number | undefined;
  publish?: boolean;
  data?: string;
  private?: string;
  /** The newest message and its edits. */
  newest: Entry[];
  /** Orders a chat that has no message. */
  time: number;
  /** Whether `unread` or `newest` may be wrong until the range is long enough to correct them. */
  isUncertain: boolean;
  /**
   * Whether the row is right, but covers messages that it does not have in full. Only those tell
   * when they expire, so they must be loaded.
   */
  lacksMessages?: boolean;
  /**
   * The user has cleared the chat up to this id on this device. It hides messages until the list
   * replaces the copy.
   */
  cleared?: string;
  /**
   * The row's `cleared`. The connection can learn of it after the list does, and sends cleared
   * messages until then.
   */
  floor?: string;
  /** The latest time at which messages were removed for their expiry. */
  expired?: number;
  /** Only in the records of 0.5.0. The outbox now has these. */
  unsent?: Marks;
  range?: Range;
}

export class Copy {
  /** The number of messages that the user wants to see, and 0 while the chat is closed. */
  wanted = 0;
  wantsEvents = false;
  /** The number of rows that the copy has taken. */
  rows = 0;
  /** Rises when an edit is gone whose predecessor may be missing. */
  lostEdits = 0;
  /** The marks that the broker has not confirmed. */
  unsent: Marks = {};
  /**
   * An open chat shows these entries while its range is fetched again, so that the screen changes
   * only once.
   */
  outdated?: readonly Entry[];
  /** Pages grow while they are full of other entries than messages. */
  #pageLimit = PAGE;
  /** The number of quiet entries that pages have brought since the copy last needed none. */
  #passed = 0;
  /** Whether the missing quiet entries exceed one page. */
  #isCrowded = false;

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

  /** The events since the oldest message of `entries`, or all if no message precedes that. */
  get events(): Entry[] {
    const start = (this.hasOlder && this.entries.find(isVisible)?.id) || '';
    const entries = this.outdated ?? this.data.range?.entries ?? [];
    return this.uncleared(entries).filter((entry) => entry.id > start && isEvent(entry));
  }

  /** Some reactions to `entries` may be missing before this id. */
  get reactionsFrom(): string | undefined {
    const { range, latest } = this.data;
    return range?.entries.some(isVisible) ? range.reactionsFrom : justAfter(latest);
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
    const { topic, newest, unread, mentions = 0, more, read, publish = true, data } = this.data;
    const older = this.uncleared((more && this.data.mentioned?.entries) || []);
    const hasMentions = mentions + older.length > 0;
    const mentionedBy = hasMentions
      ? this.#mentioners(merge(this.entries, older), more ? Infinity : COUNT_MAX).slice(-COUNT_MAX)
      : [];
    return {
      topic,
      newest: toMessages(this.uncleared(newest))[0],
      unread,
      mentions: more ? Math.max(mentions, mentionedBy.length) : mentions,
      mentionedBy,
      more,
      read,
      mayPublish: publish,
      data,
      ...this.#settingsAfter(this.unsent),
    };
  }

  /** The time at which `expire` has something to do. */
  get nextExpiry(): number {
    const { newest, range, mentioned, mutedUntil = Infinity } = this.data;
    const entries = [newest, range?.entries, mentioned?.entries, this.outdated].flatMap(
      (list) => list ?? [],
    );
    return Math.min(nextExpiry(entries), mutedUntil);
  }

  /** The record for the store. It has no cleared message. */
  get stored(): CopyData {
    const { range, newest, cleared = '' } = this.data;
    const hasCleared = [...newest, ...(range?.entries ?? [])].some((entry) => entry.id <= cleared);
    // A tab that runs 0.5.0 needs `unsent`.
    const stored = { ...this.data, unsent: {} };
    if (hasCleared) return { ...stored, range: undefined, newest: [], isUncertain: true };
    return { ...stored, range: range && trimmed(range, KEPT, false) };
  }

  /** The entries after an id, unless the range begins later, or may lack some of the given kind. */
  read(after: string, kind?: keyof Horizons): Part | undefined {
    const { range } = this.data;
    if (
      !range ||
      (kind && range.lost) ||
      later(range.older ?? '', kind && range[kind]) > justAfter(after)
    ) {
      return undefined;
    }
    return {
      entries: range.entries.filter((entry) => entry.id > after),
      next: null,
      cursor: later(after, range.cursor),
    };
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
      time: row.joined_at_ms ?? data.time,
      floor: row.cleared,
      publish: row.publish,
      data: row.data,
      private: row.private,
      newest,
      isUncertain: false,
    });
    this.rows++;
    const unreadInRow = newest.filter((entry) => this.#isUnread(entry)).length;
    data.lacksMessages = unread > unreadInRow || !newest.every(hasPayload);
    // Without history, the device cannot find out what it has missed.
    if (upto === null && !incomplete) data.range = undefined;
    // The row can start a range without a request. That range collects the later messages, so the
    // chat can be opened offline.
    const isRowCurrent = upto !== null && upto >= data.latest && !incomplete;
    if (!data.range && isRowCurrent && newest.every(hasPayload)) {
      data.range = { entries: newest, cursor: upto, older: row.newest?.id ?? null };
    }
    // The answer to a later marker can overtake the list.
    this.takeMarker(knownMarker);
  }

  /** Takes all of the user's own marks that the broker has not confirmed. */
  mark(unsent: Marks): void {
    this.unsent = unsent;
    if (unsent.clear) this.data.cleared = unsent.clear;
    this.takeMarker(undefined);
  }

  /** Takes a mute or a private text that the broker has confirmed. */
  takeSettings(marks: Marks): void {
    Object.assign(this.data, this.#settingsAfter(marks));
  }

  /** Takes a marker from the broker. */
  takeMarker(marker: string | undefined): void {
    const { data, unsent } = this;
    const unsentRead = later(unsent.read ?? '', unsent.clear);
    let read = later(data.read, marker);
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
    if (!this.#isAboveFloor(entry)) return;
    const isNew = entry.id > data.latest;
    // A range that is behind gets the entry from a page. Adding it now would leave a hole.
    if (data.range && data.range.cursor >= data.latest && entry.id > data.range.cursor) {
      const known = data.range.entries;
      data.range = { ...data.range, entries: merge(known, [entry]), cursor: entry.id };
      if (isRemoval(entry)) this.#noteLostEdits(known);
    }
    if (!isNew) return;
    data.range ??= { entries: [entry], cursor: entry.id, older: entry.id };
    if (data.mentioned && data.mentioned.cursor >= data.latest) {
      this.#takeMentions([entry], entry.id);
    }
    data.latest = entry.id;
    this.#replaceNewest(merge(data.newest, [entry]));
    // An edit may change the mentions of an unread message.
    const editsUnread = (entry.properties[EDITS] ?? '') > data.read;
    data.isUncertain ||= (isRemoval(entry) || editsUnread) && data.unread > 0;
    if (this.#isUnread(entry)) {
      const overflows = data.unread === COUNT_MAX && !data.more;
      const { entries, older, cursor } = data.range;
      // While the range has all unread messages, their mentions need no request.
      if (overflows && (older ?? '') <= data.read && cursor >= entry.id) {
        this.#takeMentions(entries, entry.id);
      }
      data.more ||= overflows;
      // The oldest of the counted messages drops out, and may have been a mention.
      data.isUncertain ||= data.more && !!data.mentions;
      data.unread = Math.min(data.unread + 1, COUNT_MAX);
      data.mentions = (data.mentions ?? 0) + this.#mentioners([entry]).length;
    }
    this.#settle();
  }

  /** The page to request, if any. Only one request may be in flight. */
  get need(): Need | undefined {
    const { range, more, mentioned, read, latest } = this.data;
    const after = later(read, mentioned?.cursor);
    let need = this.#rangeNeed;
    if (range?.lost && range.cursor >= latest) {
      const { lost, cursor } = range;
      need = {
        request: { limit: PAGE, before: lost.before, amends_upto: cursor, without_quiet: true },
        finds: 'edits',
      };
    } else if (more && after < latest) {
      need ??= {
        request: { limit: CATCH_UP, after, property: [MENTION, this.user] },
        finds: 'mentions',
      };
    }
    return need && { ...need, request: { ...need.request, without_superseded: true } };
  }

  get #rangeNeed(): Need | undefined {
    const { range, latest } = this.data;
    const request = { limit: this.#pageLimit, without_quiet: true };
    if (!range) return this.#rowNeedsRange || this.wanted > 0 ? { request } : undefined;
    if (range.cursor < latest) return { request: { limit: CATCH_UP, after: range.cursor } };
    const hasEnough = !this.#rowNeedsRange && range.entries.filter(isVisible).length >= this.wanted;
    if (range.older !== null && !this.#isFull(range) && !hasEnough) {
      return { request: { ...request, before: range.older } };
    }
    return this.#fill(range, 'reactionsFrom') ?? this.#fill(range, 'eventsFrom');
  }

  /** Ignores a page that no longer joins the range. */
  takePage({ request, fills, finds }: Need, page: Page): void {
    const { latest } = this.data;
    const added = page.messages.map(toEntry).filter(this.#isAboveFloor);
    // Without a filter, the search for mentions would load the whole chat.
    const searched = (page.isFiltered && (page.next ?? page.upto)) || latest;
    if (finds === 'mentions') this.#takeMentions(added, searched);
    else if (finds) this.#takeEdits(request, added, page.next ?? '');
    else if (fills) this.#takeFill(fills, added, page.next ?? '');
    else this.#extend(request, added, page);
    this.#settle();
  }

  /** Takes the broker's final refusal of a page. */
  takeRefusal({ request, fills, finds }: Need): void {
    this.outdated = undefined;
    if (request.after && !fills && !finds) this.data.range = undefined;
  }

  expire(now: number): void {
    const { data } = this;
    this.#replaceNewest(unexpired(data.newest, now));
    this.outdated &&= unexpired(this.outdated, now);
    const known = data.range?.entries ?? [];
    data.range &&= { ...data.range, entries: unexpired(known, now) };
    this.#noteLostEdits(known);
    data.mentioned &&= { ...data.mentioned, entries: unexpired(data.mentioned.entries, now) };
    if (data.mutedUntil && data.mutedUntil <= now) data.mutedUntil = undefined;
    data.expired = Math.max(data.expired ?? 0, now);
    data.isUncertain ||= data.unread > 0;
    this.#settle();
  }

  #settingsAfter(marks: Marks): Pick<ChatSummary, 'mutedUntil' | 'private'> {
    const { data } = this;
    const { muted_until_ms: mutedUntil = data.mutedUntil } = marks;
    return { mutedUntil: mutedUntil || undefined, private: privateAfter(data.private, marks) };
  }

  #takeMentions(added: Entry[], cursor: string): void {
    const counts = (entry: Entry): boolean =>
      this.#isUnread(entry) && !!entry.mentions?.includes(this.user);
    this.data.mentioned = withMentions(this.data.mentioned, added, cursor, counts);
  }

  /** Plans to load what an erased or expired edit has superseded. `known` were the range's entries. */
  #noteLostEdits(known: readonly Entry[]): void {
    const { range } = this.data;
    if (!range?.lacksEdits) return;
    const ids = new Set(range.entries.map(({ id }) => id));
    for (const { id, properties } of known) {
      const original = properties[EDITS];
      if (!original || ids.has(id) || !(ids.has(original) || original < (range.older ?? ''))) {
        continue;
      }
      const { after = original, before } = range.lost ?? {};
      range.lost = { after: after < original ? after : original, before: later(id, before) };
      this.lostEdits++;
    }
  }

  #takeEdits(request: PageRequest, added: Entry[], next: string): void {
    const { data } = this;
    const { range } = data;
    if (!range?.lost || range.lost.before !== request.before) return;
    const older = range.older ?? '';
    const known = [
      ...range.entries,
      ...added.filter((entry) => entry.id >= older && EDITS in entry.properties),
    ];
    const lost =
      next > later(range.lost.after, older) ? { ...range.lost, before: next } : undefined;
    data.range = { ...range, entries: merge(known, []), lost };
    this.#noteLostEdits(known);
    data.isUncertain = true;
  }

  #extend(request: PageRequest, added: Entry[], page: Page): void {
    const { data } = this;
    const { range } = data;
    const entries = merge(range?.entries ?? [], added);
    const removals = added.filter(isRemoval);
    this.#replaceNewest(merge(data.newest, removals));
    this.#passed += added.filter(isQuiet).length;
    if (!request.after) {
      const others = added.filter((entry) => !isVisible(entry));
      this.#pageLimit = Math.min(PAGE + 2 * others.length, 1000);
    }
    const lackingQuiet = (horizon: string): Horizons | undefined =>
      page.isFiltered
        ? {
            reactionsFrom: later(horizon, range?.reactionsFrom),
            eventsFrom: later(horizon, range?.eventsFrom),
          }
        : undefined;
    if (!range) {
      if (!request.after && !request.before) {
        const cursor = page.upto ?? data.latest;
        data.range = { entries, cursor, older: page.next, ...lackingQuiet(justAfter(cursor)) };
      }
    } else if (request.before === range.older) {
      data.range = { ...range, entries, older: page.next, ...lackingQuiet(request.before) };
    } else if (request.after === range.cursor) {
      const isShown = this.wanted > 0 && range.entries.some(isVisible);
      const hasMore = page.next !== null && page.messages.length >= request.limit;
      const hasReadEnough = this.#passed >= QUIET_MAX || this.#isFull({ ...range, entries });
      if (page.gap || (hasMore && (!isShown || hasReadEnough))) {
        if (isShown) this.outdated ??= merge(range.entries, removals);
        data.range = undefined;
        data.isUncertain = true;
        this.#passed = 0;
      } else {
        data.range = { ...range, entries, cursor: later(range.cursor, page.next ?? page.upto) };
      }
    }
    if (data.range) {
      data.range.lacksEdits ||= page.lacksEdits && added.some((entry) => EDITS in entry.properties);
    }
    this.#noteLostEdits([...(range?.entries ?? []), ...added]);
    // Some of the messages that the row has counted may have expired since.
    const reachesMarker = !request.after && (page.next ?? '') <= data.read;
    data.isUncertain ||= data.unread > 0 && reachesMarker;
  }

  /** The page that continues the loading of one kind of quiet entries, if that is due. */
  #fill(range: Range, kind: keyof Horizons): Need | undefined {
    const { entries, older, cursor, [kind]: horizon = '' } = range;
    const isForEvents = kind === 'eventsFrom';
    if (horizon <= (older ?? '') || !(isForEvents ? this.wantsEvents : this.wanted > 0)) {
      return undefined;
    }
    const loaded = entries.filter((entry) => entry.id >= horizon && isQuiet(entry));
    const isFull = isForEvents
      ? loaded.filter(isEvent).length >= EVENTS_MAX
      : loaded.length >= QUIET_MAX;
    if (isFull) return undefined;
    // Only a forward page ends with the range. If one does not suffice, the newest must come first.
    const start = older ? { after: older } : { from: 0 };
    const request = {
      limit: QUIET_PAGE,
      ...before(horizon),
      ...(!this.#isCrowded && start),
      // No filter selects all events.
      ...(!isForEvents && { amends_upto: cursor }),
    };
    return { request, fills: { kind, horizon } };
  }

  #takeFill({ kind, horizon }: NonNullable<Need['fills']>, added: Entry[], next: string): void {
    const { data } = this;
    const { range } = data;
    if (range?.[kind] !== horizon) return;
    const older = range.older ?? '';
    const wasCrowded = this.#isCrowded;
    this.#isCrowded = next > older;
    if (this.#isCrowded && !wasCrowded) return;
    const quiet = added.filter(
      (entry) => isQuiet(entry) && entry.id >= older && entry.id <= range.cursor,
    );
    data.range = {
      ...range,
      entries: merge(range.entries, quiet),
      [kind]: next > older ? next : '',
    };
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
    // A broker without filters sends all reactions, and only an open chat is worth that.
    const isBuried = this.wanted === 0 && this.#passed >= QUIET_MAX;
    return (
      isBuried ||
      entries.filter((entry) => !isQuiet(entry)).length >= this.#limit * ENTRIES_PER_MESSAGE ||
      entries.filter(isVisible).length >= this.#limit
    );
  }

  get #rowNeedsRange(): boolean {
    return this.data.isUncertain || !!this.data.lacksMessages;
  }

  readonly #isAboveFloor = ({ id, properties }: Entry): boolean =>
    (properties[EDITS] ?? id) > (this.data.floor ?? '');

  #isUnread(entry: Entry): boolean {
    return isVisible(entry) && entry.id > this.data.read && entry.sender !== this.user;
  }

  /** The senders of the counted unread messages that mention the user. */
  #mentioners(entries: readonly Entry[], counted = COUNT_MAX): (string | undefined)[] {
    const versions = entries.filter((entry) => this.#isUnread(entry) || EDITS in entry.properties);
    return toMessages(versions)
      .slice(-counted)
      .filter(({ mentions }) => mentions.includes(this.user))
      .map(({ sender }) => sender);
  }

  uncleared(entries: readonly Entry[]): Entry[] {
    return entries.filter((entry) => entry.id > later(this.data.cleared ?? '', this.data.floor));
  }

  /** Corrects the row from the range where that is possible, and bounds the range. */
  #settle(): void {
    const { data } = this;
    const { range } = data;
    if (!range) return;
    if (this.#rowNeedsRange && range.cursor >= data.latest) this.#correctRow(range);
    data.range = trimmed(range, this.#limit, this.wantsEvents);
    if (this.#rangeNeed) return;
    this.outdated = undefined;
    this.#passed = 0;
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
    data.lacksMessages = false;
    if (!isComplete && !data.isUncertain) return;
    // A page can be ahead of the live messages, which must not count again.
    data.latest = later(data.latest, range.entries.at(-1)?.id);
    data.unread = Math.min(unread.length, COUNT_MAX);
    data.mentions = this.#mentioners(range.entries).length;
    data.more = !reachesMarker || exceedsCount;
    data.isUncertain = false;
    if (isComplete || hasNewest) data.newest = newest;
  }
}

function trimmed(range: Range, messages: number, keepsEvents: boolean): Range {
  const others = range.entries.filter((entry) => !isQuiet(entry));
  const start = later(
    others.filter(isVisible).at(-messages)?.id ?? '',
    others.at(-messages * ENTRIES_PER_MESSAGE)?.id,
  );
  const entries = range.entries.filter((entry) => entry.id >= start);
  const older = entries.length < range.entries.length ? start : range.older;
  return withBoundedQuiet({ ...range, entries, older }, keepsEvents);
}
