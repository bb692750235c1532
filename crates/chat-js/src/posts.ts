// `@magpiemq/chat/posts`: the broker's timeline of many chats, as a view that continues live. It has
// no cursor to catch up from, so it is read again whenever it may have missed something.

import { checkFilter, type Host, requireLink } from './chat.js';
import type { ChatClient, Client } from './client.js';
import { PAGE } from './copy.js';
import { ChatError } from './errors.js';
import { matches } from './filter.js';
import type { Link } from './link.js';
import type { Entry, Notice, TimelinePage } from './protocol.js';
import { Derived, type State } from './state.js';
import { type Post, Stream } from './stream.js';
import { Alarm } from './time.js';
import { isQuiet } from './timeline.js';

export type { Post };

const POSTS_MAX = 1000;
/** Bounds the edits and deletes that pages bring. */
const PAGED_MAX = 20_000;
/** After this many live entries, the posts are read again, which drops those that are not shown. */
const LIVE_MAX = 2000;

export interface PostsStatus {
  /** Whether the view has its first posts, or knows that there are none. */
  readonly isReady: boolean;
  readonly isLoading: boolean;
  /** Whether `loadOlder` may find further posts. */
  readonly hasOlder: boolean;
  /** Why the broker has refused the timeline. `loadOlder` and the next connection try again. */
  readonly error: ChatError | undefined;
}

/** The view is open while one of its states has a subscriber. */
export interface Posts {
  /** Newest first, and at most 1,000. */
  readonly posts: State<readonly Post[]>;
  readonly status: State<PostsStatus>;
  /** Loads up to 50 older posts. */
  loadOlder(): Promise<void>;
}

/** Returns a new view of the messages of all the user's chats that match the filter. */
export function postsOf(client: Client, filter = '#'): Posts {
  checkFilter(filter);
  const { posts, status, loadOlder } = new Reader((client as ChatClient).host, filter);
  return { posts, status, loadOlder };
}

/** A stream, and what it is valid for. */
interface Reading {
  readonly stream: Stream;
  readonly link: Link;
  /** The cache starts over after a restore and at its maximum age, and so does the stream. */
  readonly created: number;
  error?: ChatError;
}

/** Its requests run one at a time. */
class Reader implements Posts {
  readonly posts = new Derived<readonly Post[]>(
    () => this.#postsOf(this.#shown),
    () => this.#takeUse(),
  );
  readonly status = new Derived<PostsStatus>(
    () => ({
      isReady: !!this.#shown,
      isLoading: !!this.#loading,
      hasOlder: !!this.#shown && this.#canGrow(this.#shown, this.posts.get().length, POSTS_MAX),
      error: this.#reading?.error,
    }),
    () => this.#takeUse(),
  );
  readonly #host: Host;
  readonly #filter: string;
  readonly #expiry: Alarm;
  #reading?: Reading;
  /** An earlier stream stays on the screen until the current one has the wanted posts. */
  #shown?: Stream;
  #wanted = PAGE;
  #loading?: Promise<void>;

  constructor(host: Host, filter: string) {
    this.#host = host;
    this.#filter = filter;
    this.#expiry = new Alarm(host.signal, () => this.#advance());
  }

  readonly loadOlder = async (): Promise<void> => {
    const link = requireLink(this.#host, this.#filter);
    this.#wanted = this.posts.get().length + PAGE;
    if (this.#reading?.error) this.#startOver();
    else this.#advance();
    while (this.#loading) await this.#loading;
    if (!link.isOpen) throw await link.closed;
    if (this.#reading?.error) throw this.#reading.error;
  };

  message(topic: string, entry: Entry): void {
    const { stream, link, error } = this.#reading ?? {};
    if (!stream || !link?.isOpen || error) return;
    if (isQuiet(entry) || !matches(this.#filter, topic)) return;
    stream.takeLive(topic, entry);
    if (stream.live > LIVE_MAX) this.#startOver();
    else this.#advance();
  }

  notice({ event, topic }: Notice): void {
    if (!['joined', 'left'].includes(event) || !matches(this.#filter, topic)) return;
    this.#startOver(topic);
  }

  update(): void {
    const { created } = this.#host.cache;
    const link = this.#host.link();
    // The cache is dropped at a logout, and at its maximum age while the client is offline.
    if (created === Infinity) this.#shown = undefined;
    else if (link === this.#reading?.link && created === this.#reading?.created) return;
    this.#startOver();
  }

  /** As in `Viewer`, an unused view waits for a microtask, and then drops its posts. */
  #takeUse(): void {
    this.#host.receivers.add(this);
    this.update();
    queueMicrotask(() => {
      if (this.posts.isUsed || this.status.isUsed) return;
      this.#host.receivers.delete(this);
      this.#shown = undefined;
      this.#wanted = PAGE;
      this.#startOver();
    });
  }

  /** `changed` is a topic whose posts the user may no longer read. */
  #startOver(changed?: string): void {
    const { cache, receivers } = this.#host;
    const link = receivers.has(this) ? this.#host.link() : undefined;
    this.#wanted = Math.max(this.#wanted, this.#postsOf(this.#shown).length);
    if (changed) this.#shown?.drop(changed);
    this.#reading = link && { stream: new Stream(), link, created: cache.created };
    this.#advance();
  }

  #advance(): void {
    const reading = this.#reading;
    if (reading?.link.isOpen && !reading.error && !this.#loading) {
      const { stream } = reading;
      const { next, paged, doubt } = stream;
      const count = this.#postsOf(stream).length;
      if (this.#canGrow(stream, count, this.#wanted)) {
        // Pages grow while they are full of other entries than posts.
        const limit = Math.min(Math.max(PAGE, this.#wanted - count, paged - count), POSTS_MAX);
        const request = { filter: this.#filter, limit, before: next, without_quiet: true };
        this.#loading = this.#load(reading, request, (page) => stream.takePage(page));
      } else {
        this.#shown = stream;
        if (doubt) {
          this.#loading = this.#load(reading, { filter: doubt.topic, limit: 1 }, (page) =>
            stream.resolve(doubt, page.messages.length > 0 || page.next !== null),
          );
        }
      }
    }
    const { skew } = this.#host.cache;
    this.#expiry.set((this.#shown?.nextExpiry(Date.now() + skew) ?? Infinity) - skew);
    this.posts.invalidate();
    this.status.invalidate();
  }

  async #load(
    reading: Reading,
    request: object,
    take: (page: TimelinePage) => void,
  ): Promise<void> {
    const { link, stream } = reading;
    try {
      const page = await link.request<TimelinePage>('$timeline/', request);
      if (reading === this.#reading) take(page);
    } catch (error) {
      if (!(error instanceof ChatError)) throw error;
      if (reading === this.#reading && link.isRefusal(error)) {
        // The cursor of a stream that has been open for long may have become invalid.
        if (stream === this.#shown && error.code === 'bad_request') {
          this.#startOver();
        } else {
          reading.error = error;
          this.#shown = undefined;
        }
      }
    }
    this.#loading = undefined;
    this.#advance();
  }

  #canGrow({ next, paged }: Stream, count: number, wanted: number): boolean {
    return next !== null && count < Math.min(wanted, POSTS_MAX) && paged < PAGED_MAX;
  }

  #postsOf(stream: Stream | undefined): Post[] {
    return stream?.posts(Date.now() + this.#host.cache.skew).slice(0, POSTS_MAX) ?? [];
  }
}
