// Reads an excerpt from history: first its messages, without quiet entries, and then what amends
// them.

import type { ChatHandle } from './chat.js';
import { type Copy, PAGE } from './copy.js';
import { type Excerpt, follow, keepNewest, keepOldest } from './excerpt.js';
import { type Entry, later, type PageRequest, type Part } from './protocol.js';
import { QUIET_MAX } from './quiet.js';
import { isQuiet, isVisible, merge } from './timeline.js';

/** The largest page. Together with the earlier pages, it must fit into an excerpt. */
const LIMIT_MAX = 500;

export class Pager {
  /** Without this, events count towards the bound on reactions. */
  wantsEvents = false;
  /** Reads end early once this is false. */
  isActive = false;
  /** Whether a read has left out quiet entries since the excerpt was opened. */
  hasSkipped = false;

  /** `max` is the number of messages to keep. It is 1 for a quote, and undefined for a window. */
  constructor(
    readonly chat: ChatHandle,
    readonly max?: number,
  ) {}

  /** Drops the messages that do not belong to the excerpt. */
  select(entries: Entry[]): Entry[] {
    return entries;
  }

  /** Reads the messages around the anchor, or reads the shown messages again. */
  open(copy: Copy, anchor: string, shown: readonly Entry[]): Promise<Excerpt> {
    // A new window also shows some messages before its anchor.
    const earlier = this.max || shown.length > 0 ? 0 : PAGE / 2;
    return this.openAt(
      copy,
      shown[0]?.id ?? anchor,
      earlier,
      this.max ?? Math.max(shown.length, PAGE),
    );
  }

  /** Reads `count` messages from an id on, and `earlier` ones before it. */
  protected async openAt(
    copy: Copy,
    start: string,
    earlier: number,
    count: number,
  ): Promise<Excerpt> {
    this.hasSkipped = false;
    // `after` excludes its id, so the page must begin at the preceding entry.
    const { entries, next } = await this.chat.readPage({ before: start, limit: 1 });
    const newer = entries[0]?.id ?? next ?? '';
    const empty = { entries: [], older: newer ? start : null, newer, cursor: '' };
    const excerpt = await this.extend(copy, empty, 'newer', count);
    return earlier > 0 ? this.extend(copy, excerpt, 'older', earlier) : excerpt;
  }

  protected readMessages(request: PageRequest): Promise<Part> {
    return this.chat.readPage({ ...request, without_quiet: true, without_superseded: true });
  }

  /** Adds messages at one end, with what amends them. */
  async extend(
    copy: Copy,
    excerpt: Excerpt,
    side: 'older' | 'newer',
    count: number,
  ): Promise<Excerpt> {
    let added: Entry[] = [];
    let edge = excerpt[side];
    let pageCursor = '';
    let limit = Math.min(count, LIMIT_MAX);
    while (edge !== null && added.length < count && this.isActive) {
      const forward = edge ? { after: edge } : { from: 0 };
      const place = side === 'older' ? { before: edge } : forward;
      const page = await this.readMessages({ ...place, limit });
      added = merge(added, page.entries.filter(isVisible));
      edge = page.next;
      if (side === 'newer') pageCursor = page.cursor;
      // Pages grow while they are full of other entries than messages.
      limit = Math.min(limit * 2, LIMIT_MAX);
    }
    const [first] = added;
    const newer = added.at(-1)?.id ?? null;
    const part =
      first && (await this.amend(copy, { entries: added, older: null, newer, cursor: first.id }));
    // Each part is current up to its own cursor, so all must continue from the lowest.
    const cursors = [excerpt.cursor, part?.cursor, edge === null && pageCursor];
    const joined = {
      ...excerpt,
      [side]: edge,
      entries: merge(excerpt.entries, part?.entries ?? []),
      cursor: cursors.filter(Boolean).sort()[0] || '',
      reactionsFrom: later(excerpt.reactionsFrom ?? '', part?.reactionsFrom),
    };
    return this.amend(copy, side === 'newer' ? keepNewest(joined) : joined);
  }

  /** Reads what follows the cursor, until the copy has the rest. */
  async amend(copy: Copy, excerpt: Excerpt): Promise<Excerpt> {
    let result = excerpt;
    let quiet = 0;
    let isCrowded = false;
    while (this.isActive) {
      const { latest, range } = copy.data;
      const isCopyCurrent = range && range.cursor >= latest;
      let part = isCopyCurrent ? copy.read(result.cursor, 'reactionsFrom') : undefined;
      isCrowded ||= !part && quiet >= QUIET_MAX && !this.wantsEvents;
      this.hasSkipped ||= isCrowded;
      part ??= await this.chat.readPage({
        after: result.cursor,
        // A delete may also concern a reaction, which follows the messages.
        amends_upto: result.newer ? later(result.newer, result.entries.at(-1)?.id) : undefined,
        limit: LIMIT_MAX,
        without_quiet: isCrowded,
      });
      quiet += part.entries.filter(isQuiet).length;
      const cursor = part.next ?? later(part.cursor, latest);
      result = follow(result, this.select(part.entries), cursor, this.max);
      if (!part.next) break;
    }
    return isCrowded ? this.#withNewestQuiet(result) : result;
  }

  /** Replaces the quiet entries by the newest ones, since those in between were skipped. */
  async #withNewestQuiet(excerpt: Excerpt): Promise<Excerpt> {
    let quiet: Entry[] = [];
    let before: string | undefined;
    do {
      const request = { before, amends_upto: excerpt.newer ?? excerpt.cursor, limit: LIMIT_MAX };
      const { entries, next } = await this.chat.readPage(request);
      quiet = [
        ...entries.filter((entry) => isQuiet(entry) && entry.id <= excerpt.cursor),
        ...quiet,
      ];
      before = next ?? undefined;
    } while (before && quiet.length < QUIET_MAX && this.isActive);
    const entries = merge(
      excerpt.entries.filter((entry) => !isQuiet(entry)),
      quiet,
    );
    return keepOldest({ ...excerpt, entries, reactionsFrom: before });
  }
}
