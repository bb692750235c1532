// The cache holds a device's copies of its chats, and applies each chat list to them. It has no I/O
// and no clock.

import { type ChatSummary, Copy } from './copy.js';
import type { ListPage } from './protocol.js';

/** The clocks of the nodes may differ by this much. */
const SKEW_MAX_MS = 5000;

export class Cache {
  readonly copies = new Map<string, Copy>();
  /** The next list request sends this as `since`, to get only the changes. */
  sync: string | undefined;
  /** When the oldest part was fetched, in Unix milliseconds. */
  created = Infinity;
  /** The broker's clock minus the device's, as of the last list. */
  skew = 0;

  /** With a `filter`, the cache has only the chats that match it. */
  constructor(
    readonly user: string,
    readonly filter?: string,
  ) {}

  /** Latest activity first, and then by topic. */
  get summaries(): ChatSummary[] {
    const timeOf = ({ data }: Copy): number => data.newest[0]?.time ?? data.time;
    return [...this.copies.values()]
      .sort((a, b) => timeOf(b) - timeOf(a) || (a.data.topic < b.data.topic ? -1 : 1))
      .map((copy) => copy.summary);
  }

  /** Whether a fast clock has removed messages that have not expired at the broker's time. */
  hasExpiredEarly(now = Infinity): boolean {
    return [...this.copies.values()].some(({ data }) => (data.expired ?? 0) > now + SKEW_MAX_MS);
  }

  /** Whether the broker was upgraded, so that its rows have fields that the copies lack. */
  lacksFieldsOf(pages: readonly ListPage[]): boolean {
    const hasFields = pages[0]?.chats[0]?.publish !== undefined;
    return hasFields && [...this.copies.values()].some(({ data }) => data.publish === undefined);
  }

  /**
   * Takes all pages of a list that was requested with `sync`. Returns the topics that have changed.
   */
  takeList(pages: readonly ListPage[], now: number): Set<string> {
    const rows = pages.flatMap((page) => page.chats);
    const changed = new Set(rows.map((row) => row.topic));
    const { reset, unchanged } = pages[0] ?? {};
    const startsOver = reset === true || this.sync === undefined;
    if (startsOver) this.created = now;
    if (startsOver || unchanged) {
      const remaining = new Set([...changed, ...(unchanged ?? [])]);
      for (const topic of this.copies.keys()) {
        if (remaining.has(topic)) continue;
        this.copies.delete(topic);
        changed.add(topic);
      }
    }
    // The broker orders a chat without messages by the time of the join. If its row lacks that, the
    // chat gets a time just before that of the previous row, and so keeps its place.
    let time = now;
    for (const row of rows) {
      time = row.newest?.published_ms ?? time - 1;
      const known = this.copies.get(row.topic);
      const isSameMembership = known?.data.joined === row.joined && known.data.scope === row.scope;
      if (isSameMembership && !startsOver && !row.gap) {
        known.takeRow(row);
        continue;
      }
      // The copy is replaced, so that a page that is still in flight changes only the old one.
      const copy = Copy.of(this.user, row, time);
      if (isSameMembership) {
        copy.mark(known.unsent);
        if (known.wanted > 0) copy.outdated = known.entries;
      }
      this.copies.set(row.topic, copy);
    }
    const lastPage = pages.at(-1);
    this.sync = lastPage?.sync ?? undefined;
    this.skew = (lastPage?.now_ms ?? now) - now;
    return changed;
  }
}
