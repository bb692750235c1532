// The client owns the cache and the outbox, and passes the events of the connection to them.

import { Cache } from './cache.js';
import {
  type Chat,
  ChatHandle,
  checkFilter,
  type Host,
  isMqttString,
  isWellFormed,
} from './chat.js';
import type { ChatSummary } from './copy.js';
import { Cursors } from './cursors.js';
import { type Access, Dialer } from './dialer.js';
import { ChatError, toChatError } from './errors.js';
import { matches } from './filter.js';
import type { Link } from './link.js';
import { Mirror } from './mirror.js';
import { Outbox, type Outgoing } from './outbox.js';
import type { Entry, Notice } from './protocol.js';
import { Session } from './session.js';
import { Derived, type State } from './state.js';
import { memoryStore, type Store } from './store.js';
import { Alarm, sleep } from './time.js';
import { isVisible } from './timeline.js';

const MAX_AGE_MS = 30 * 24 * 3600_000;
/** The first part of every key in the store. It changes with the form of the records. */
const FORMAT = 1;
const STRANGERS_MAX = 1000;
const TICK_MS = 2000;
/** A tick that is this early or late means that the device has slept, or that its clock was set. */
const JUMP_MS = 5000;
/** How long `pause` and `close` wait for the broker to confirm the outbox. */
const DRAIN_WITHIN_MS = 2000;

export interface Options extends Access {
  /** By default in memory. */
  readonly store?: Store;
  /**
   * After this many milliseconds, by default 30 days, the cache is dropped and fetched again. It
   * bounds how long a message outlives its history.
   */
  readonly maxAge?: number;
  /**
   * A topic filter, such as `chat/#`. The client then lists, stores and reports only the chats that
   * match it. Clients that share a store need the same filter.
   */
  readonly filter?: string;
}

export interface Status {
  /**
   * The state becomes `online` when the chat list is current. The client reconnects until it is
   * paused or closed.
   */
  readonly state: 'connecting' | 'online' | 'offline' | 'paused' | 'closed';
  /** Why the client is offline or has closed itself, or else why the store has failed. */
  readonly error: ChatError | undefined;
}

export interface Client {
  readonly user: string;
  readonly status: State<Status>;
  /** Latest activity first. */
  readonly chats: State<readonly ChatSummary[]>;
  /**
   * The messages that the broker has not confirmed, oldest first. They include those of chats that
   * the user has left.
   */
  readonly outbox: State<readonly Outgoing[]>;
  /** Returns the same object for the same topic. */
  chat(topic: string): Chat;
  /**
   * Counts the user's outbox entries in the store, including those of other tabs. Call it before a
   * logout, which deletes them.
   */
  countUnsent(): Promise<number>;
  /** Sends a failed message of the outbox again. */
  retry(key: string): void;
  /** Removes a message from the outbox. One that has not failed may be published nevertheless. */
  discard(key: string): void;
  /**
   * Ends a pause, connects now, or checks that the open connection works. Call it when the
   * application returns to the foreground.
   */
  reconnect(): void;
  /**
   * Disconnects until `reconnect`, so that push notifications begin at once. The outbox first gets
   * up to two seconds, also to connect. A client that is already paused sends nothing.
   */
  pause(): Promise<void>;
  /** Like `pause`, but final. The rest of the outbox stays in the store, for the next client. */
  close(): Promise<void>;
}

/**
 * Resolves when the store is read, so that the application can show its chats offline. The
 * connection follows, and `status` reports it.
 */
export async function connect(options: Options): Promise<Client> {
  // The spread lets `connect()` without options fail with a `ChatError`.
  const { maxAge = MAX_AGE_MS, store = memoryStore() } = { ...options };
  const settings = { ...options, maxAge, store };
  checkOptions(settings);
  checkGlobals();
  if (settings.filter !== undefined) checkFilter(settings.filter);
  const client = new ChatClient(settings);
  try {
    await client.start();
  } catch (error) {
    await client.close();
    throw toChatError(error, 'storage', 'cannot read the store');
  }
  return client;
}

function checkOptions({ urls, user, getToken, store, maxAge }: Options & { maxAge: number }): void {
  const isUrl = (url: unknown): boolean =>
    typeof url === 'string' && /^(wss?|mqtts?):\/\/[^/\s]/.test(url);
  if (!Array.isArray(urls) || urls.length === 0 || !urls.every(isUrl)) {
    throw new ChatError(
      'bad_request',
      'urls must be a list of addresses that begin with ws://, wss://, mqtt:// or mqtts://',
    );
  }
  if (!user || !isWellFormed(user)) {
    throw new ChatError('bad_request', "user must be the user's name");
  }
  if (typeof getToken !== 'function') {
    throw new ChatError(
      'bad_request',
      'getToken must be a function that returns a token or a password',
    );
  }
  if (!store?.onClear) {
    throw new ChatError('bad_request', 'store must be a Store, such as memoryStore()');
  }
  // The negation also refuses NaN.
  if (!(maxAge >= 1000)) {
    throw new ChatError('bad_request', 'maxAge must be at least 1,000 milliseconds');
  }
}

function checkGlobals(): void {
  const needed = ['TextEncoder', 'AbortController', 'atob', 'btoa', 'queueMicrotask'];
  const missing = needed.filter((name) => !(name in globalThis));
  if (missing.length > 0) {
    throw new ChatError('bad_request', `the client needs a polyfill for ${missing.join()}`);
  }
}

export class ChatClient implements Client {
  /** The tag keeps Vue from wrapping this object in a proxy, as in `ChatHandle`. */
  readonly [Symbol.toStringTag] = 'Client';
  readonly user: string;
  readonly status = new Derived<Status>(() => ({
    state: this.#state,
    error: this.#offlineError ?? this.#storeError,
  }));
  readonly chats = new Derived<readonly ChatSummary[]>(() => this.#cache.summaries);
  readonly outbox = new Derived<readonly Outgoing[]>(() => this.#outbox.list());
  readonly #maxAge: number;
  readonly #cache: Cache;
  readonly #mirror: Mirror;
  readonly #outbox: Outbox;
  readonly #dialer: Dialer;
  readonly host: Host;
  readonly #handles = new Map<string, ChatHandle>();
  /**
   * The topics without a row whose messages have already caused a list request on this connection.
   * A membership with a wildcard never gets a row, so each topic causes only one request.
   */
  readonly #strangers = new Set<string>();
  readonly #connection = new AbortController();
  readonly #aging = new Alarm(this.#connection.signal, () => this.#dropCache());
  /** Aborted after the last write, which releases the locks in the store. */
  readonly #locks = new AbortController();
  #state: Status['state'] = 'connecting';
  #offlineError?: ChatError;
  #storeError?: ChatError;
  #session?: Session;
  #link?: Link;
  /** Aborted at a pause. */
  #running?: AbortController;
  /** Set while a pause waits for the outbox. */
  #draining?: AbortController;
  #drainDeadline = 0;

  constructor(options: Options & { store: Store; maxAge: number }) {
    const { user, store } = options;
    const prefix = `${FORMAT}/${encodeURIComponent(user)}/`;
    const report = (error?: unknown): void => {
      if (error === undefined) this.#storeError = undefined;
      else this.#storeError = toChatError(error, 'storage', 'cannot write to the store');
      this.status.invalidate();
    };
    store.onClear(() => this.#logOut(), this.#locks.signal);
    this.user = user;
    this.#maxAge = options.maxAge;
    this.#cache = new Cache(user, options.filter);
    this.#mirror = new Mirror(this.#cache, store, `${prefix}cache/`, this.#locks.signal, report);
    this.#outbox = new Outbox({
      user,
      store,
      prefix: `${prefix}outbox`,
      signal: this.#locks.signal,
      position: (topic) => this.#cache.copies.get(topic)?.position,
      joined: (topic) => this.#cache.copies.get(topic)?.data.joined,
      changed: (topic) => this.#changed([topic]),
      isPaused: () => !this.#running,
      sendMarks: (link, topic, marks, options) => this.chat(topic).sendMarks(link, marks, options),
      report,
    });
    this.host = {
      outbox: this.#outbox,
      cache: this.#cache,
      cursors: new Cursors(store, `${prefix}cursors/`, this.#locks.signal, report),
      status: this.status,
      observers: new Set(),
      receivers: new Set(),
      signal: this.#connection.signal,
      link: () => (this.#link?.isOpen ? this.#link : undefined),
      copy: (topic) => this.#cache.copies.get(topic),
      changed: (topic) => this.#changed([topic]),
      refresh: () => {
        if (this.host.link()) this.#session?.refresh();
      },
    };
    this.#dialer = new Dialer(options, {
      clientId: () => {
        // Adopt the messages of closed tabs now, so that they are queued when the connection opens.
        this.#outbox.claimOthers();
        return this.#outbox.clientId;
      },
      dialing: (link) => this.#takeLink(link),
      lost: (reason) => {
        if (reason.code === 'logged_out') this.#closeNow(reason);
        else this.#setState('offline', reason);
      },
      delayed: () => this.#draining?.abort(),
      message: (topic, entry) => {
        for (const receiver of this.host.receivers) receiver.message(topic, entry);
        if (!matches(options.filter, topic)) return;
        this.#session?.handle(() => this.#takeMessage(topic, entry));
      },
      notice: (notice) => this.#takeNotice(notice),
      draft: (topic, draft) => this.#handles.get(topic)?.takeDraft(draft),
    });
    // Safari restores a page from its back-forward cache without the page's locks.
    const onShow = ({ persisted }: PageTransitionEvent): void => {
      if (!persisted) return;
      this.#link?.close(new ChatError('offline', 'the page was restored'));
      this.#mirror.claim();
      this.#outbox.start().catch(report);
    };
    globalThis.addEventListener?.('pageshow', onShow, { signal: this.#locks.signal });
  }

  async start(): Promise<void> {
    await Promise.all([this.#mirror.start(), this.#outbox.start(), this.host.cursors.start()]);
    for (const [topic, copy] of this.#cache.copies) this.#outbox.mark(topic, copy.data.unsent);
    const now = Date.now();
    if (now - this.#cache.created >= this.#maxAge) this.#dropCache();
    for (const [topic, copy] of this.#cache.copies) {
      if (copy.nextExpiry <= now) {
        copy.expire(now);
        this.#mirror.write([topic]);
      }
      this.#show(topic);
    }
    this.#aging.set(this.#cache.created + this.#maxAge);
    this.reconnect();
  }

  chat(topic: string): ChatHandle {
    let handle = this.#handles.get(topic);
    if (handle) return handle;
    // For such a topic, the broker would close the connection, or treat a message as a request.
    if (!isMqttString(topic) || !/^[^$#+][^#+]*$/.test(topic)) {
      throw new ChatError(
        'bad_request',
        `${JSON.stringify(topic)} is not the topic of a chat: it must not be empty, begin with $, or contain + or #`,
      );
    }
    handle = new ChatHandle(topic, this.host);
    this.#handles.set(topic, handle);
    return handle;
  }

  countUnsent(): Promise<number> {
    return this.#outbox.countStored();
  }

  retry(key: string): void {
    this.#outbox.retry(key);
  }

  discard(key: string): void {
    this.#outbox.discard(key);
  }

  reconnect(): void {
    if (this.#state === 'closed') return;
    this.#draining?.abort();
    this.#draining = undefined;
    if (this.#running) {
      this.#dialer.wake();
      return;
    }
    this.#running = new AbortController();
    const { signal } = this.#running;
    this.#setState('connecting');
    // Both loops run in the background until the next pause.
    this.#dialer.run(signal);
    this.#tick(signal);
  }

  async pause(): Promise<void> {
    const draining = this.#draining ?? this.#beginDrain();
    if (!draining.signal.aborted) await sleep(DRAIN_WITHIN_MS, draining.signal);
    // A call of `reconnect` during the wait cancels the pause.
    if (this.#draining !== draining) return;
    draining.abort();
    this.#running?.abort();
    this.#running = undefined;
    this.#setState('paused');
    await Promise.all([this.#mirror.flush(), this.#outbox.saved, this.host.cursors.saved]);
  }

  async close(): Promise<void> {
    this.#setState('closed');
    this.#connection.abort();
    await this.pause();
    this.#locks.abort();
  }

  /**
   * Android stops all timers in the background, so the wait for the outbox must also end without
   * one. Every delayed retry happens now, and the wait ends when only further delays are left.
   */
  #beginDrain(): AbortController {
    this.#draining = new AbortController();
    this.#drainDeadline = Date.now() + DRAIN_WITHIN_MS;
    this.#outbox.forgetDelays();
    if (this.#running && !this.#outbox.isIdle) this.#dialer.hurry();
    else this.#draining.abort();
    return this.#draining;
  }

  /** Closes without waiting for the outbox. */
  #closeNow(error?: ChatError): void {
    this.#setState('closed', error);
    this.#running?.abort();
    this.#running = undefined;
    this.#draining?.abort();
    this.close();
  }

  /** Closes at once, and empties all states, since another tab may still show them. */
  #logOut(): void {
    this.#closeNow();
    this.#locks.abort();
    this.#cache.copies.clear();
    this.#cache.created = Infinity;
    for (const receiver of this.host.receivers) receiver.update();
    for (const { key } of this.#outbox.list()) this.#outbox.discard(key);
    for (const topic of this.#handles.keys()) this.#show(topic);
    this.chats.invalidate();
  }

  async #tick(signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      // A store does not announce the records of other tabs.
      this.#outbox.claimOthers();
      const due = Date.now() + TICK_MS;
      const oldestAwaited = this.#outbox.awaited[0] ?? '';
      await sleep(TICK_MS, signal);
      const hasJumped = Math.abs(Date.now() - due) >= JUMP_MS;
      if (hasJumped) this.#dialer.wake();
      // The list has the broker's time, and tells whether a published message will still arrive.
      if (hasJumped || this.#outbox.awaited.includes(oldestAwaited)) this.host.refresh();
    }
  }

  #takeLink(link: Link): void {
    let appliedSkew = this.#cache.skew;
    const onList = (changed: Set<string>): void => {
      const isFirst = this.#link !== link && link.isOpen;
      this.#link = link;
      this.#aging.set(this.#cache.created + this.#maxAge);
      this.#changed(changed);
      const hasClockJumped = Math.abs(this.#cache.skew - appliedSkew) >= JUMP_MS;
      // `#setState` updates every chat. A later list needs that only to move their expiry times.
      if (isFirst || (link.isOpen && hasClockJumped)) {
        appliedSkew = this.#cache.skew;
        this.#setState('online');
      }
      if (isFirst) this.#outbox.connect(link);
    };
    const onDelay = (): void => {
      // The outbox waits for the first list.
      if (this.#link !== link) this.#draining?.abort();
    };
    const session = new Session(link, this.#cache, this.#outbox, onList, onDelay);
    this.#session = session;
    this.#strangers.clear();
    // The dialer reports a failure.
    link.opened.then(() => session.refresh()).catch(() => undefined);
  }

  #takeMessage(topic: string, entry: Entry): void {
    const copy = this.#cache.copies.get(topic);
    if (copy) {
      this.#strangers.delete(topic);
      copy.takeLive(entry);
      this.#handles.get(topic)?.unfinished.takeMessage(entry);
      if (entry.sender && isVisible(entry)) {
        this.#handles.get(topic)?.watch.takeMessage(entry.sender);
      }
      this.#changed([topic]);
    } else if (!this.#strangers.has(topic) && this.#strangers.size < STRANGERS_MAX) {
      // The notice of the join may be late or lost.
      this.#strangers.add(topic);
      this.#session?.refresh();
    }
  }

  #takeNotice(notice: Notice): void {
    const { event, topic } = notice;
    for (const receiver of this.host.receivers) receiver.notice(notice);
    if (!matches(this.#cache.filter, topic)) return;
    if ('user' in notice) {
      this.#handles.get(topic)?.watch.takeNotice(notice);
    } else if (event === 'stale') {
      this.#handles.get(topic)?.watch.takeStale();
    } else if (event === 'read') {
      this.#session?.handle(() => {
        this.#cache.copies.get(topic)?.takeMarker(notice.read);
        this.#changed([topic]);
      });
    } else if (['joined', 'left', 'muted', 'updated'].includes(event)) {
      this.#session?.refresh();
    }
  }

  #dropCache(): void {
    this.#cache.sync = undefined;
    // While the client is online, the old chats stay visible until the new list replaces them.
    if (this.host.link()) {
      this.#session?.refresh();
      return;
    }
    const topics = [...this.#cache.copies.keys()];
    this.#cache.copies.clear();
    this.#cache.created = Infinity;
    this.#changed(topics);
  }

  #setState(state: Status['state'], error?: ChatError): void {
    if (this.#state === 'closed') return;
    const isChange = this.#state !== state;
    this.#state = state;
    this.#offlineError = error;
    this.status.invalidate();
    if (isChange || state === 'online') {
      for (const handle of this.#handles.values()) handle.update();
    }
  }

  /** Stores and shows the chats whose copies have changed. */
  #changed(topics: Iterable<string>): void {
    if (this.#draining && (this.#outbox.isIdle || Date.now() >= this.#drainDeadline)) {
      this.#draining.abort();
    }
    this.#mirror.write(topics);
    if (this.#state === 'closed') return;
    for (const topic of topics) this.#show(topic);
    for (const receiver of this.host.receivers) receiver.update();
    this.chats.invalidate();
  }

  #show(topic: string): void {
    const copy = this.#cache.copies.get(topic);
    const upto = copy?.data.range?.cursor ?? copy?.position;
    this.#outbox.confirm(topic, copy?.entries ?? [], upto);
    this.chat(topic).update();
    this.outbox.invalidate();
  }
}
