// The catch-up of one connection: it requests the chat list, and holds back the messages and
// notices that arrive meanwhile, because they may be newer than the list.

import type { Cache } from './cache.js';
import { COUNT_MAX } from './copy.js';
import { ChatError, toChatError } from './errors.js';
import type { Link } from './link.js';
import type { Outbox } from './outbox.js';
import type { ListPage } from './protocol.js';

/** Beyond this many held events, the client reconnects, and gets the messages from history. */
const HELD_MAX = 10_000;

export class Session {
  readonly #link: Link;
  readonly #cache: Cache;
  readonly #outbox: Outbox;
  readonly #listed: (changed: Set<string>) => void;
  readonly #onDelay: () => void;
  /** Defined while a list is in flight, and before the first one. */
  #held: (() => void)[] | undefined = [];
  #isListing = false;
  #isStale = false;

  /**
   * `listed` is called after each list, before the events that were held back. `onDelay` is called
   * when a list must wait for a retry.
   */
  constructor(
    link: Link,
    cache: Cache,
    outbox: Outbox,
    listed: (changed: Set<string>) => void,
    onDelay: () => void,
  ) {
    this.#onDelay = onDelay;
    this.#link = link;
    this.#cache = cache;
    this.#outbox = outbox;
    this.#listed = listed;
  }

  /** Runs the handler of a message or a notice, now or after the list. */
  handle(event: () => void): void {
    if (!this.#held) {
      event();
      return;
    }
    this.#held.push(event);
    if (this.#held.length > HELD_MAX) {
      this.#link.close(new ChatError('offline', 'too many messages arrived before the chat list'));
    }
  }

  /** Requests the changes of the list. If a list is in flight, another follows it. */
  refresh(): void {
    this.#isStale = true;
    if (this.#isListing) return;
    this.#list().catch((error: unknown) =>
      this.#link.close(toChatError(error, 'bad_request', 'cannot read the chat list')),
    );
  }

  async #list(): Promise<void> {
    this.#isListing = true;
    while (this.#isStale) {
      this.#isStale = false;
      this.#held ??= [];
      const held = this.#held;
      const since = this.#cache.sync;
      const { awaited } = this.#outbox;
      const pages = await this.#pages(since);
      // The cache may have reached its maximum age during the request.
      const wasDropped = since !== this.#cache.sync;
      const lacksMessages = since && this.#cache.hasExpiredEarly(pages?.at(-1)?.now_ms);
      if (!pages || wasDropped || lacksMessages || (since && this.#cache.lacksFieldsOf(pages))) {
        // Start over with a whole list.
        this.#cache.sync = undefined;
        this.#isStale = true;
        continue;
      }
      this.#held = undefined;
      this.#listed(this.#cache.takeList(pages, Date.now()));
      for (const event of held) event();
      // The list covers everything that was published before its request, so an item that was
      // awaited then will not arrive any more.
      for (const key of this.#outbox.awaited) {
        if (awaited.includes(key)) this.#outbox.discard(key);
      }
    }
    this.#isListing = false;
  }

  /** Returns undefined if the broker refuses `since`, as for another cluster or filter. */
  async #pages(since: string | undefined): Promise<ListPage[] | undefined> {
    const pages: ListPage[] = [];
    try {
      let after: string | undefined;
      do {
        const request = { count_max: COUNT_MAX, filter: this.#cache.filter, since, after };
        const page = await this.#link.request<ListPage>('$chats/', request, {
          onDelay: this.#onDelay,
        });
        pages.push(page);
        after = page.next ?? undefined;
      } while (after);
    } catch (error) {
      if (since && error instanceof ChatError && error.code === 'bad_request') return undefined;
      throw error;
    }
    if (!pages[0]?.sync) {
      throw new ChatError(
        'not_enabled',
        'the chat list has no sync: the cluster needs data format 6',
      );
    }
    const { user = this.#cache.user } = pages[0];
    if (user !== this.#cache.user) throw new ChatError('token', `the token is of the user ${user}`);
    return pages;
  }
}
