// One chat as the application sees it. It requests the pages that its copy needs, sends its
// markers, and watches its members.

import { toBase64 } from './bytes.js';
import type { Cache } from './cache.js';
import type { Status } from './client.js';
import { type Copy, type Need, PAGE } from './copy.js';
import type { Cursors } from './cursors.js';
import { type Draft, Drafts } from './drafts.js';
import { ChatError } from './errors.js';
import { isFilter, matches } from './filter.js';
import { byteLength, type Link, type Publication, type Receiver } from './link.js';
import type { MarkOptions, Outbox, Outgoing, Sending } from './outbox.js';
import { FIELD, hasField, privateAfter } from './private.js';
import {
  DELETES,
  EDITS,
  type Entry,
  later,
  type ListPage,
  type Marks,
  MENTIONS_MAX,
  type PageRequest,
  type Part,
  type Properties,
  QUIET,
  REACTS_OFF,
  REACTS_TO,
  REPLIES_TO,
  type Row,
  toEntry,
} from './protocol.js';
import type { Member } from './roster.js';
import { Derived, type State } from './state.js';
import { Alarm } from './time.js';
import { isReserved, isVisible, merge, type Message, toMessages } from './timeline.js';
import { Watch } from './watch.js';

const TYPING_EVERY_MS = 3000;
/** The broker closes the connection beyond 256 user properties. */
const PROPERTIES_MAX = 200;
const PRIVATE_BYTES_MAX = 512;

export type Payload = string | Uint8Array;

export interface SendOptions {
  /** The id of the message that this one answers. */
  readonly replyTo?: string;
  /**
   * Up to 50 user names. A mention counts in that member's chat list, and causes a push despite a
   * mute.
   */
  readonly mentions?: readonly string[];
  /** User properties, for example of an attachment. */
  readonly properties?: Properties;
  /** The message disappears this many seconds after its publication. */
  readonly expiresIn?: number;
}

export interface ChatStatus {
  /** Whether the chat is in the user's list. */
  readonly isMember: boolean;
  /** Whether a page is being loaded. */
  readonly isLoading: boolean;
  /** Whether `loadOlder` may find further messages. */
  readonly hasOlder: boolean;
  /** Whether the chat has members that `members` lacks. */
  readonly hasMoreMembers: boolean;
  /** Why the broker has refused a page, a marker or the watch. */
  readonly error: ChatError | undefined;
}

/**
 * The methods that return `Sending` resolve when the outbox has stored their message, also offline.
 * If they reject, nothing is stored.
 */
export interface Chat {
  readonly topic: string;
  /**
   * Oldest first. The chat is open while this state has a subscriber, and then loads up to 50
   * messages.
   */
  readonly messages: State<readonly Message[]>;
  /**
   * This chat's part of the client's outbox. Its edits, deletes and reactions already show in
   * `messages`, unless they have failed.
   */
  readonly outbox: State<readonly Outgoing[]>;
  /**
   * The members that have `receipts`. The client watches the chat while this has a subscriber,
   * which the broker allows for 16 chats.
   */
  readonly members: State<readonly Member[]>;
  /**
   * At most one unfinished text of each sender, such as the answer that a bot streams. It ends with
   * its final message, or 10 s after its last change.
   */
  readonly drafts: State<readonly Draft[]>;
  readonly status: State<ChatStatus>;
  send(payload: Payload, options?: SendOptions): Promise<Sending>;
  /** `mentions` replaces those of the message. Without it, the original's apply. */
  edit(id: string, payload: Payload, options?: Pick<SendOptions, 'mentions'>): Promise<Sending>;
  delete(id: string): Promise<Sending>;
  /** Adds the user's reaction, or with `false` takes it back. */
  react(id: string, emoji: string, isOn?: boolean): Promise<Sending>;
  /** Loads up to 50 older messages. */
  loadOlder(): Promise<void>;
  /**
   * Moves the marker forward to a message, by default the newest in `messages`. Call it for what
   * the user has seen.
   */
  markRead(id?: string): void;
  /**
   * Tells the other members that this device has received the chat up to a message, by default the
   * newest. That reveals when the device is online, and costs the broker as much as `markRead`.
   */
  markDelivered(id?: string): void;
  /** Mutes push notifications until a time in Unix milliseconds, or with null unmutes. */
  mute(until: number | null): void;
  /**
   * Replaces the row's `private` on every device of this user, or with null or '' clears it. It
   * takes up to 512 bytes. Of two devices, the one that reaches the broker last wins.
   */
  setPrivate(text: string | null): void;
  /**
   * Treats the row's `private` as a JSON object, and sets one field of it, or with null removes it.
   * The other fields keep the values that they have at the broker when the change is sent.
   */
  setPrivateField(name: string, value: string | number | boolean | null): void;
  /**
   * Hides the messages that this device knows of, and all before them, on every device of this
   * user. It cannot be undone.
   */
  clear(): void;
  /** Tells the other members that the user is typing. Call it at every keystroke. */
  typing(): void;
}

/** The parts of the client that a chat uses. */
export interface Host {
  readonly outbox: Outbox;
  readonly cache: Cache;
  readonly cursors: Cursors;
  readonly status: State<Status>;
  /** Called after each `update` of a chat. The optional modules build on this. */
  readonly observers: Set<(chat: ChatHandle) => void>;
  /**
   * They get all messages and notices, also those outside the list. `update` follows each change of
   * the connection or the cache.
   */
  readonly receivers: Set<Receiver & { update(): void }>;
  /** Aborted when the client closes. */
  readonly signal: AbortSignal;
  /** Returns the open connection, once that has received the chat list. */
  link(): Link | undefined;
  copy(topic: string): Copy | undefined;
  changed(topic: string): void;
  /** Requests the changes of the chat list. */
  refresh(): void;
}

export class ChatHandle implements Chat {
  /** The tag keeps Vue from wrapping this object in a proxy, which would break private fields. */
  readonly [Symbol.toStringTag] = 'Chat';
  readonly messages: Derived<readonly Message[]>;
  readonly outbox: Derived<readonly Outgoing[]>;
  readonly members: State<readonly Member[]>;
  readonly status: Derived<ChatStatus>;
  readonly unfinished = new Drafts();
  readonly drafts = new Derived<readonly Draft[]>(() => this.#listDrafts());
  readonly watch: Watch;
  readonly #draftEnd: Alarm;
  readonly #expiry: Alarm;
  /**
   * The requests of a closed chat can wait, because hundreds of such chats may catch up after a
   * long time offline.
   */
  readonly #priority = { canWait: (): boolean => this.#wanted === 0 };
  #wanted = 0;
  #wantsEvents = false;
  #loading?: Promise<void>;
  /**
   * A refused page is not requested again for the same connection and copy, except by `loadOlder`.
   */
  #refusal?: { link: Link; copy: Copy; error: ChatError };
  #refusedMark?: { copy?: Copy; error: ChatError };
  #typedAt = -Infinity;

  constructor(
    readonly topic: string,
    readonly host: Host,
  ) {
    this.#expiry = new Alarm(host.signal, () => {
      this.#copy?.expire(Date.now() + host.cache.skew);
      host.changed(topic);
    });
    this.#draftEnd = new Alarm(host.signal, () => this.#showDrafts());
    this.watch = new Watch(topic, host, () => this.status.invalidate());
    this.members = this.watch.members;
    this.outbox = new Derived<readonly Outgoing[]>(() => host.outbox.list(topic));
    this.messages = new Derived<readonly Message[]>(
      () => this.show(this.#copy?.entries ?? [], this.#copy?.reactionsFrom),
      () => this.#want(this.messages.isUsed ? Math.max(this.#wanted, PAGE) : 0),
    );
    this.status = new Derived(() => ({
      isMember: this.#copy !== undefined,
      isLoading: this.#loading !== undefined,
      hasOlder: this.#copy?.hasOlder ?? false,
      hasMoreMembers: this.watch.roster.more,
      error: this.#refusal?.error ?? this.#refusedMark?.error ?? this.watch.error,
    }));
  }

  async send(payload: Payload, options?: SendOptions): Promise<Sending> {
    const { replyTo, properties = {}, mentions = [], expiresIn } = options ?? {};
    checkSendOptions(properties, expiresIn);
    return this.enqueue(
      payload,
      { ...properties, ...(replyTo && { [REPLIES_TO]: checked(replyTo) }) },
      { expiresIn, mentions: checkedMentions(mentions) },
    );
  }

  async edit(
    id: string,
    payload: Payload,
    options?: Pick<SendOptions, 'mentions'>,
  ): Promise<Sending> {
    const mentions =
      options?.mentions === undefined ? undefined : checkedMentions(options.mentions);
    // An edit without any mention would keep those of the original.
    if (mentions?.length === 0) mentions.push('');
    return this.enqueue(payload, { [EDITS]: checked(id) }, { mentions });
  }

  async delete(id: string): Promise<Sending> {
    return this.enqueue('', { [DELETES]: checked(id) });
  }

  async react(id: string, emoji: string, isOn = true): Promise<Sending> {
    return this.enqueue(emoji, {
      [REACTS_TO]: checked(id),
      [QUIET]: '1',
      ...(!isOn && { [REACTS_OFF]: '1' }),
    });
  }

  async loadOlder(): Promise<void> {
    const link = requireLink(this.host, this.topic);
    if (!this.#copy) throw noMemberOf(this.topic);
    this.#refusal = undefined;
    this.#want(this.#copy.entries.filter(isVisible).length + PAGE);
    while (this.#loading) await this.#loading;
    if (!link.isOpen) throw await link.closed;
    this.#throwRefusal();
  }

  markRead(id = this.#copy?.entries.findLast(isVisible)?.id): void {
    this.#markForward('read', id);
  }

  markDelivered(id = this.#copy?.data.newest[0]?.id): void {
    const isQuiet = this.#copy?.entries.some((entry) => entry.id === id && !isVisible(entry));
    if (!isQuiet) this.#markForward('delivered', id);
  }

  #markForward(name: 'read' | 'delivered', id: string | undefined): void {
    const { read = '', joined = '', marked = {} } = this.#copy?.data ?? {};
    const unsent = this.host.outbox.marks(this.topic);
    // The row's marker starts at the join, but the other members must learn of earlier messages too.
    const known = [read > joined ? read : '', marked.read, marked[name], unsent.read, unsent[name]];
    if (id === undefined || checked(id) <= known.reduce<string>(later, '')) return;
    this.host.outbox.mark(this.topic, { [name]: id });
  }

  takeDraft(draft: Draft): void {
    this.unfinished.takeDraft(draft, Date.now());
    this.#showDrafts();
  }

  #listDrafts(): Draft[] {
    const copy = this.#copy;
    return this.unfinished.list(copy ? Date.now() : Infinity, copy?.entries ?? []);
  }

  #showDrafts(): void {
    this.#listDrafts();
    this.#draftEnd.set(this.unfinished.nextChange);
    this.drafts.invalidate();
  }

  clear(): void {
    if (!this.#copy) {
      throw new ChatError(
        'bad_request',
        `cannot clear ${this.topic}: wait until it is in client.chats`,
      );
    }
    this.unfinished.clear();
    this.#showDrafts();
    const clear = this.#copy.data.latest;
    if (clear) this.host.outbox.mark(this.topic, { clear });
  }

  mute(until: number | null): void {
    const isValid = until === null || (Number.isSafeInteger(until) && until >= 0);
    if (!isValid) {
      throw new ChatError('bad_request', 'mute takes a time in Unix milliseconds, or null');
    }
    this.host.outbox.mark(this.topic, { muted_until_ms: until });
  }

  setPrivate(text: string | null): void {
    const isValid = text === null || (isWellFormed(text) && byteLength(text) <= PRIVATE_BYTES_MAX);
    if (!isValid) {
      throw new ChatError(
        'bad_request',
        `setPrivate takes a string of up to ${PRIVATE_BYTES_MAX} bytes without U+0000 or a lone surrogate, or null`,
      );
    }
    this.host.outbox.mark(this.topic, { private: text || null });
  }

  setPrivateField(name: string, value: string | number | boolean | null): void {
    const marks = { [FIELD + name]: value };
    const isScalar =
      value === null || Number.isFinite(value) || ['string', 'boolean'].includes(typeof value);
    const isValid =
      typeof name === 'string' &&
      isScalar &&
      byteLength(privateAfter(this.#copy?.summary.private, marks) ?? '') <= PRIVATE_BYTES_MAX;
    if (!isValid) {
      throw new ChatError(
        'bad_request',
        `setPrivateField takes a name, and a string, a number, a boolean or null. All fields must fit into ${PRIVATE_BYTES_MAX} bytes of JSON`,
      );
    }
    this.host.outbox.mark(this.topic, marks);
  }

  typing(): void {
    if (Math.abs(Date.now() - this.#typedAt) < TYPING_EVERY_MS) return;
    this.#typedAt = Date.now();
    this.host.link()?.notify(`$chats/${this.topic}`, { typing: true });
  }

  /** The client calls this after every change of the copy, the outbox or the connection. */
  update(): void {
    const link = this.host.link();
    const copy = this.#copy;
    if (this.#refusal && (this.#refusal.copy !== copy || this.#refusal.link !== link)) {
      this.#refusal = undefined;
    }
    if (this.#refusedMark?.copy !== copy) this.#refusedMark = undefined;
    if (copy) {
      copy.wanted = this.#wanted;
      copy.wantsEvents = this.#wantsEvents;
      copy.mark(this.host.outbox.marks(this.topic));
      const { need } = copy;
      if (link && need && !this.#refusal && !this.#loading) {
        this.#loading = this.#load(link, copy, need);
      }
    }
    this.#expiry.set((copy?.nextExpiry ?? Infinity) - this.host.cache.skew);
    this.watch.update();
    this.#showDrafts();
    for (const state of [this.messages, this.outbox, this.status]) state.invalidate();
    for (const observe of this.host.observers) observe(this);
  }

  /** From now on, the copy has all events of its range. */
  loadEvents(): void {
    this.#wantsEvents = true;
    // React may be rendering, and then allows no change of a state.
    queueMicrotask(() => this.update());
  }

  /** Turns entries into messages, with the unsent edits, deletes and reactions applied. */
  show(entries: readonly Entry[], reactionsFrom: string | undefined): Message[] {
    return toMessages(merge(entries, this.host.outbox.amendments(this.topic)), reactionsFrom);
  }

  /** Reads a page for a window or a listener, without changing the copy. */
  async readPage(request: PageRequest): Promise<Part> {
    const link = requireLink(this.host, this.topic);
    const { messages, next, upto } = await link
      .page(this.topic, request)
      .catch((error: ChatError) => {
        throw link.isRefusal(error) ? error : new ChatError('offline', error.message);
      });
    if (!request.after && request.from === undefined) messages.reverse();
    return {
      entries: messages.map(toEntry),
      next,
      cursor: later(request.after ?? '', next ?? upto),
    };
  }

  /** Rejects only if the connection ends. */
  async sendMarks(link: Link, marks: Marks, options: MarkOptions): Promise<void> {
    const copy = this.#copy;
    const isMarker = !!(marks.read ?? marks.delivered);
    try {
      const sent = hasField(marks) ? await this.#toWholeText(link, marks, options) : marks;
      const rows = copy?.rows;
      const { read, delivered } = await link.request<Marks>(`$chats/${this.topic}`, sent, {
        ...this.#priority,
        isMarker,
        ...options,
      });
      if (options.isObsolete()) return;
      copy?.takeMarker(read);
      // Without `receipts`, the broker does not store `delivered`.
      if (copy && (marks.read ?? (marks.delivered && delivered))) {
        copy.data.marked = { ...copy.data.marked, ...marks };
      }
      // A row that has arrived meanwhile may have a later change by another device. If it is older
      // than this change, the next list corrects it.
      if (copy?.rows === rows) copy?.takeSettings(sent);
      this.#refusedMark = undefined;
      if (!isMarker) this.host.refresh();
    } catch (error) {
      if (!link.isRefusal(error)) throw error;
      // During an upgrade, the broker refuses this marker. The user has not asked for it.
      if (marks.delivered) return;
      this.#refusedMark = { copy, error: error as ChatError };
      if (marks.clear) delete copy?.data.cleared;
      // A copy cannot take back a marker that it has applied, so a whole list must replace it.
      if (copy && copy === this.#copy && copy.data.read === (marks.read ?? marks.clear)) {
        this.host.cache.sync = undefined;
        this.host.refresh();
      }
    }
  }

  /** The copy may lack the latest change of another device, so this asks the broker for the row. */
  async #toWholeText(link: Link, marks: Marks, { onDelay }: MarkOptions): Promise<Marks> {
    const { filter, sync } = this.host.cache;
    const chats = matches(filter, this.topic) ? { filter, since: sync } : { filter: this.topic };
    let row: Pick<Row, 'private'> | undefined;
    let after: string | undefined;
    do {
      const page = await link.request<ListPage>(
        '$chats/',
        { count_max: 1, ...chats, after },
        { onDelay },
      );
      row = page.chats.find(({ topic }) => topic === this.topic);
      after = page.next ?? undefined;
    } while (!row && after);
    return { private: privateAfter((row ?? this.#copy?.data)?.private, marks) };
  }

  get #copy(): Copy | undefined {
    return this.host.copy(this.topic);
  }

  #throwRefusal(): void {
    if (this.#refusal) throw this.#refusal.error;
  }

  #want(messages: number): void {
    this.#wanted = messages;
    this.update();
  }

  enqueue(
    payload: Payload,
    properties: Properties,
    options?: Partial<Publication>,
  ): Promise<Sending> {
    if (typeof payload !== 'string' && !(payload instanceof Uint8Array)) {
      throw new ChatError('bad_request', 'a text must be a string or a Uint8Array');
    }
    const content =
      typeof payload === 'string' ? { text: payload } : { text: '', base64: toBase64(payload) };
    // A message ends the typing indicator, so the next keystroke must send a new notice.
    this.#typedAt = -Infinity;
    return this.host.outbox.add({ topic: this.topic, properties, ...content, ...options });
  }

  async #load(link: Link, copy: Copy, need: Need): Promise<void> {
    try {
      copy.takePage(need, await link.page(this.topic, need.request, this.#priority));
    } catch (error) {
      if (!(error instanceof ChatError)) throw error;
      if (link.isRefusal(error)) {
        copy.takeRefusal(need);
        this.#refusal = { link, copy, error };
      }
    }
    this.#loading = undefined;
    this.host.changed(this.topic);
  }
}

export function requireLink(host: Host, topic: string): Link {
  const link = host.link();
  if (link) return link;
  const code = host.signal.aborted ? 'closed' : 'offline';
  throw new ChatError(code, `${topic}: these messages need a connection`);
}

function checkSendOptions(properties: Properties, expiresIn: number | undefined): void {
  const pairs = Object.entries(properties ?? {});
  const isValidPair = ([name, value]: [string, unknown]): boolean =>
    isMqttString(name) && isMqttString(value) && !isReserved(name);
  const arePropertiesValid =
    typeof properties === 'object' && pairs.length <= PROPERTIES_MAX && pairs.every(isValidPair);
  if (!arePropertiesValid) {
    throw new ChatError(
      'bad_request',
      `properties takes up to ${PROPERTIES_MAX} strings of up to 65,535 bytes, without U+0000 or a reserved name`,
    );
  }
  const isExpiryValid =
    expiresIn === undefined ||
    (Number.isInteger(expiresIn) && expiresIn > 0 && expiresIn < 2 ** 32);
  if (!isExpiryValid) {
    throw new ChatError('bad_request', 'expiresIn must be a positive whole number of seconds');
  }
}

function checkedMentions(mentions: readonly string[]): string[] {
  const isValid =
    Array.isArray(mentions) && mentions.length <= MENTIONS_MAX && mentions.every(isMqttString);
  if (isValid) return [...mentions];
  throw new ChatError('bad_request', `mentions takes up to ${MENTIONS_MAX} strings`);
}

export const noMemberOf = (topic: string): ChatError =>
  new ChatError('not_authorized', `the user is no member of ${topic}`);

export const isId = (id: unknown): id is string => typeof id === 'string' && /^\w{20}$/.test(id);

export function checked(id: unknown): string {
  if (isId(id)) return id;
  throw new ChatError('bad_request', `${String(id).slice(0, 40)} is not a message id`);
}

export function checkFilter(filter: unknown): void {
  if (isWellFormed(filter) && isFilter(filter)) return;
  throw new ChatError('bad_request', 'filter must be a topic filter, such as chat/#');
}

export const isMqttString = (value: unknown): value is string =>
  typeof value === 'string' && !value.includes('\0') && byteLength(value) <= 0xffff;

/** A lone surrogate becomes U+FFFD in an MQTT string, but the broker refuses it in JSON. */
export const isWellFormed = (value: unknown): value is string =>
  isMqttString(value) && !/[\ud800-\udfff]/u.test(value);
