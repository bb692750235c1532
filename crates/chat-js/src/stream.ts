// The newest posts of many topics: the pages of `$timeline/` from its first one on, and the live
// entries since that was requested. It has no I/O and no clock.

import { type Entry, type TimelinePage, toEntry } from './protocol.js';
import { isVisible, merge, type Message, nextExpiry, toMessages, unexpired } from './timeline.js';

/** A message of a timeline. It has no reactions, because a timeline leaves out quiet messages. */
export interface Post extends Omit<Message, 'reactions' | 'moreReactions'> {
  readonly topic: string;
}

type Rank = Pick<Post, 'time' | 'topic' | 'id'>;

const byText = (a: string, b: string): number => Number(a > b) - Number(a < b);
/** The broker's order. */
const byRank = (a: Rank, b: Rank): number =>
  b.time - a.time || byText(a.topic, b.topic) || byText(b.id, a.id);

export class Stream {
  /** The `before` of the next page. It is undefined until the first page, and null after the last. */
  next: string | null | undefined;
  /** The number of entries that pages have brought. */
  paged = 0;
  /** The number of live entries. */
  live = 0;
  readonly #topics = new Map<string, Entry[]>();
  /**
   * The topics that are known to belong to the timeline. A device also gets the live messages of
   * others, such as those of a membership with a wildcard or without history.
   */
  readonly #included = new Set<string>();
  /** Where the pages end. A live message behind this may follow posts that are not loaded yet. */
  #end?: Rank;

  /** A topic with a live post that may not belong to the timeline, and the id of its newest. */
  get doubt(): Pick<Post, 'topic' | 'id'> | undefined {
    for (const [topic, entries] of this.#topics) {
      const post = !this.#included.has(topic) && entries.findLast(isVisible);
      if (post) return { topic, id: post.id };
    }
    return undefined;
  }

  /** Takes the answer to a `doubt`. */
  resolve({ topic, id }: Pick<Post, 'topic' | 'id'>, isIncluded: boolean): void {
    const rest = (this.#topics.get(topic) ?? []).filter((entry) => entry.id > id);
    if (isIncluded) this.#included.add(topic);
    else this.#topics.set(topic, rest);
  }

  takePage({ messages, next }: TimelinePage): void {
    for (const message of messages) {
      const { topic, id, published_ms: time } = message;
      this.#add(topic, toEntry(message));
      this.#included.add(topic);
      this.#end = { topic, id, time: Math.min(time, this.#end?.time ?? time) };
    }
    this.paged += messages.length;
    this.next = next;
  }

  takeLive(topic: string, entry: Entry): void {
    this.#add(topic, entry);
    this.live++;
  }

  drop(topic: string): void {
    this.#topics.delete(topic);
  }

  /** Newest first. */
  posts(now: number): Post[] {
    const ranked: (Rank & { post: Post })[] = [];
    for (const topic of this.#included) {
      // A topic keeps the order of its ids, even where its times go back.
      let time = Infinity;
      for (const message of toMessages(unexpired(this.#topics.get(topic) ?? [], now)).reverse()) {
        const { id, key, sender, text, base64, mentions, edited, replyTo, properties } = message;
        const content = { key, sender, text, base64, mentions, edited, replyTo, properties };
        const post = { topic, id, time: message.time, ...content };
        time = Math.min(time, post.time);
        ranked.push({ time, topic, id, post });
      }
    }
    const isLoaded = (rank: Rank): boolean =>
      this.next === null || (!!this.#end && byRank(rank, this.#end) <= 0);
    return ranked
      .filter(isLoaded)
      .sort(byRank)
      .map(({ post }) => post);
  }

  /** The time at which `posts` changes by itself. */
  nextExpiry(now: number): number {
    return nextExpiry(unexpired([...this.#topics.values()].flat(), now));
  }

  #add(topic: string, entry: Entry): void {
    this.#topics.set(topic, merge(this.#topics.get(topic) ?? [], [entry]));
  }
}
