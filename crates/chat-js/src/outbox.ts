// The messages and marks that the broker has not confirmed. Each message is stored before it is
// sent, and published once.
//
// Each chat has queues for its messages, its private text, and its other marks. A client owns its
// records under a lock, and adopts those of another client when that one's lock is free. Until then,
// it lets that client's older items go first.

import { ChatError, type ErrorCode, toChatError } from './errors.js';
import type { Link, Publication, RequestOptions } from './link.js';
import { hasField } from './private.js';
import {
  DELETES,
  EDITS,
  type Entry,
  KEY,
  type Marks,
  type Properties,
  QUIET,
  REACTS_TO,
  REPLIES_TO,
} from './protocol.js';
import { randomName } from './random.js';
import { type Attempt, findPublished } from './search.js';
import { Lease, type Store } from './store.js';
import { listenersOf, throwIfAborted } from './time.js';
import { ownProperties } from './timeline.js';

const OUTBOX_MAX = 1000;
/**
 * How long an item waits for an older one of another tab, which may be frozen. It exceeds the
 * longest wait before a tab connects again.
 */
const TURN_WITHIN_MS = 30_000;

export interface Outgoing {
  readonly key: string;
  readonly topic: string;
  readonly kind: 'message' | 'edit' | 'delete' | 'reaction' | 'event';
  /** The id of the message that it edits, deletes, reacts to or answers. */
  readonly target: string | undefined;
  readonly text: string;
  /** The payload of a binary message, whose text is empty. */
  readonly base64?: string;
  readonly properties: Properties;
  /** When it was written, in Unix milliseconds. */
  readonly time: number;
  /**
   * Set if it has failed. It then stays until `retry` or `discard`, and does not delay the others.
   */
  readonly error: ChatError | undefined;
}

export interface Sending {
  readonly key: string;
  /**
   * Resolves with the message id, which a delete may lack. Rejects if it fails or is discarded, or
   * if the client is closed first.
   */
  readonly published: Promise<string | undefined>;
}

/** Plain data, for the store. */
interface Item extends Publication {
  readonly key: string;
  /** Increases within an outbox. */
  readonly time: number;
  /**
   * Set if the item is a request to `$chats/`. It has one mark, so that a refusal loses no other.
   */
  readonly marks?: Marks;
  /** The membership in which the mark was made, if the device knew one. A marker outlasts it. */
  readonly joined?: string;
  /** Set before the first PUBLISH. From then on, the message may have been published. */
  attempt?: Attempt;
  error?: { code: ErrorCode; message: string };
}

export type MarkOptions = Required<Pick<RequestOptions<Marks>, 'onDelay' | 'isObsolete'>>;

export interface Environment {
  readonly user: string;
  readonly store: Store;
  readonly prefix: string;
  readonly signal: AbortSignal;
  /** An id of the chat that precedes all future messages. */
  position(topic: string): string | undefined;
  /** The id at which the user's membership began, as far as the device knows. */
  joined(topic: string): string | undefined;
  changed(topic: string): void;
  isPaused(): boolean;
  /** Resolves when the broker has accepted or refused them, and rejects if the connection ends. */
  sendMarks(link: Link, topic: string, marks: Marks, options: MarkOptions): Promise<void>;
  /** Called after each write in the background, with its error if it has failed. */
  report(error?: unknown): void;
}

export class Outbox {
  readonly #environment: Environment;
  /** The prefix of this outbox's records, and the name of its lock. */
  readonly #owner: string;
  readonly #lease: Lease;
  /** Nothing is sent without the lock, because another client may then adopt it. */
  #isOwner = false;
  /** Resolves when the writes so far have ended. */
  saved?: Promise<unknown>;
  #items: Item[] = [];
  /**
   * The ids of the items that are published, by key. They are no longer stored, and are shown until
   * the chat has them.
   */
  readonly #published = new Map<string, string>();
  readonly #promises = new Map<
    string,
    { resolve: (id?: string) => void; reject: (error: ChatError) => void }
  >();
  /** The other owners whose locks this outbox is waiting for. */
  readonly #claims = new Map<string, AbortController>();
  #lastTime = 0;
  #connection?: { link: Link; busy: Set<string> };
  /** The queues that have had to wait for a retry. */
  readonly #delayed = new Set<string>();
  /** For each queue, the key of another tab's item that it no longer waits for. */
  readonly #overtaken = new Map<string, string>();

  constructor(environment: Environment) {
    this.#environment = environment;
    // The prefix is `outbox2/` because 0.5.0 reads `outbox/`, and would publish marks and binary
    // messages as empty texts.
    this.#owner = `${environment.prefix}2/${randomName()}/`;
    this.#lease = new Lease(environment.store, this.#owner, environment.signal);
    listenersOf(environment.signal).add(() => {
      for (const claim of this.#claims.values()) claim.abort();
      for (const { reject } of this.#promises.values()) {
        reject(new ChatError('closed', 'the client is closed; the message stays in the store'));
      }
    });
  }

  /**
   * Gets the lock. Call it again if that may have been lost: the items that another client has
   * adopted meanwhile then leave this outbox.
   */
  async start(): Promise<void> {
    this.#isOwner = false;
    for (const claim of this.#claims.values()) claim.abort();
    const adopted = await this.#lease.acquire(async () => {
      const items = this.#items.filter((item) => !this.#published.has(item.key));
      const records = await this.#environment.store.load(this.#owner);
      return items.filter((item) => !records.has(this.#owner + item.key));
    });
    if (!adopted) return;
    for (const item of adopted) {
      this.#remove(item, new ChatError('closed', 'another page has taken over the message'));
    }
    this.#isOwner = true;
    this.#sendAll();
  }

  /** Oldest first. */
  list(topic?: string): Outgoing[] {
    const messages = this.#items.filter((item) => !item.marks);
    return messages.filter((item) => topic === undefined || item.topic === topic).map(toOutgoing);
  }

  /**
   * The chat's edits, deletes and reactions as entries that follow all others, so that they show at
   * once.
   */
  amendments(topic: string): Entry[] {
    const items = this.#items.filter(
      (item) => item.topic === topic && !item.error && kindOf(item.properties) !== 'message',
    );
    return items.map((item) => ({
      ...item,
      id: `~${item.time}`,
      sender: this.#environment.user,
      text: item.base64 ? undefined : item.text,
      expires: undefined,
    }));
  }

  marks(topic: string): Marks {
    const items = this.#items.filter((item) => item.topic === topic && !this.#isObsolete(item));
    return Object.assign({}, ...items.map((item) => item.marks)) as Marks;
  }

  /** Whether nothing more will be sent, unless a timer starts a retry. */
  get isIdle(): boolean {
    const firsts = this.#firsts;
    const delayed = firsts.filter((item) => this.#delayed.has(queueOf(item)));
    const blocksOthers = delayed.length > 0 && firsts.some(this.#needsOtherId);
    return delayed.length === firsts.length || blocksOthers;
  }

  /** Call it when the waits for retries are cut short. */
  forgetDelays(): void {
    this.#delayed.clear();
  }

  /** Replaces the chat's unsent marks of the same kind. */
  mark(topic: string, marks: Marks = {}): void {
    for (const [name, value] of Object.entries(marks)) {
      const replaced = this.#items.filter(
        (item) => item.topic === topic && item.marks && name in item.marks,
      );
      const joined = name === 'read' ? undefined : this.#environment.joined(topic);
      const item = this.#append({
        topic,
        text: '',
        properties: {},
        marks: { [name]: value },
        joined,
      });
      this.#saveLater(item);
      for (const old of replaced) this.#remove(old, undefined);
      this.#changed(item);
    }
  }

  /**
   * Idempotency keys belong to a client id, so a message whose outcome is unknown is resent under
   * the id of its first attempt.
   */
  get clientId(): string | undefined {
    const ids = this.#firsts.flatMap((item) => item.attempt?.clientId ?? []);
    return ids.find((id) => id === this.#connection?.link.clientId) ?? ids[0];
  }

  async add(publication: Publication): Promise<Sending> {
    throwIfAborted(this.#environment.signal);
    if (this.#items.filter((item) => !item.marks).length >= OUTBOX_MAX) {
      throw new ChatError(
        'outbox_full',
        `the outbox has ${OUTBOX_MAX} messages: wait, or discard the failed ones`,
      );
    }
    // A tab that has closed may have left earlier messages.
    if (this.#items.length === 0) this.claimOthers();
    const item = this.#append(publication);
    const published = new Promise<string | undefined>((resolve, reject) =>
      this.#promises.set(item.key, { resolve, reject }),
    );
    // Most callers watch the outbox and ignore this promise, so its rejection counts as handled.
    published.catch(() => undefined);
    try {
      await this.#save(item);
    } catch (error) {
      const failure = toChatError(error, 'storage', 'cannot store the message');
      this.#remove(item, failure);
      throw failure;
    }
    this.#changed(item);
    return { key: item.key, published };
  }

  retry(key: string): void {
    const item = this.#items.find((item) => item.key === key);
    if (!item?.error) return;
    if (item.error.code === 'unknown_outcome') delete item.attempt;
    delete item.error;
    this.#saveLater(item);
    this.#changed(item);
  }

  discard(key: string): void {
    const item = this.#items.find((item) => item.key === key);
    if (item) this.#remove(item, new ChatError('closed', 'the message was discarded'));
  }

  /**
   * Removes the items that have reached the chat: those among its entries, and those that were
   * published with an id up to `upto`.
   */
  confirm(topic: string, entries: readonly Entry[], upto: string | undefined): void {
    const attempted = this.#items.filter((item) => item.topic === topic && item.attempt);
    for (const item of attempted) {
      const shownId = entries.findLast(
        (entry) => entry.properties[KEY] === item.key && entry.sender === this.#environment.user,
      )?.id;
      const publishedId = this.#published.get(item.key);
      const isCovered = publishedId && (upto === undefined || publishedId <= upto);
      if (shownId || isCovered) this.#remove(item, shownId ?? publishedId);
    }
  }

  /**
   * The keys of the published items that their chat has not received yet. Such an item may never
   * arrive, for example if it is erased, or edits a cleared message.
   */
  get awaited(): string[] {
    const isAwaited = ({ key, topic }: Item): boolean =>
      (this.#published.get(key) ?? '') > (this.#environment.position(topic) ?? '');
    return this.#items.filter(isAwaited).map((item) => item.key);
  }

  /** Sends over this connection until it ends. */
  connect(link: Link): void {
    this.#connection = { link, busy: new Set() };
    this.#sendAll();
  }

  /**
   * Waits for the locks of the other outboxes in the store, to adopt each when its client has
   * ended.
   */
  claimOthers(): void {
    this.#claimOthers().catch(this.#environment.report);
  }

  async countStored(): Promise<number> {
    try {
      const records = await this.#environment.store.load(this.#environment.prefix);
      const items = [...records.values()] as Item[];
      return items.filter((item) => !item.marks).length;
    } catch (error) {
      throw toChatError(error, 'storage', 'cannot read the store');
    }
  }

  #append(content: Omit<Item, 'key' | 'time'>): Item {
    this.#lastTime = Math.max(Date.now(), this.#lastTime + 1);
    const item = { ...content, key: randomName(), time: this.#lastTime };
    this.#items.push(item);
    return item;
  }

  /** Whether the user has joined the chat again since the mark was made. */
  #isObsolete({ topic, joined }: Item): boolean {
    return !!joined && joined < (this.#environment.joined(topic) ?? '');
  }

  /** The next item of each queue. */
  get #firsts(): Item[] {
    const waiting = this.#items.filter((item) => !item.error && !this.#published.has(item.key));
    // A map keeps the last value of each key, which in reverse order is the oldest item.
    const oldestByQueue = new Map(waiting.reverse().map((item) => [queueOf(item), item]));
    return [...oldestByQueue.values()].reverse();
  }

  readonly #needsOtherId = ({ attempt }: Item): boolean =>
    !!attempt && attempt.clientId !== this.#connection?.link.clientId;

  #sendAll(): void {
    if (!this.#isOwner || !this.#connection?.link.isOpen) return;
    const { link, busy } = this.#connection;
    const neededId = this.clientId ?? link.clientId;
    if (neededId !== link.clientId) {
      link.close(
        new ChatError('offline', 'reconnecting to resend the messages of an earlier page'),
      );
      return;
    }
    // While a message needs another client id, no new message starts. Otherwise the client might
    // never get to change its id.
    const holdsNewItems = this.#firsts.some(this.#needsOtherId);
    for (const item of this.#firsts) {
      const queue = queueOf(item);
      const mustWait = item.attempt ? this.#needsOtherId(item) : holdsNewItems;
      if (busy.has(queue) || mustWait) continue;
      busy.add(queue);
      this.#send(link, item).then(() => {
        busy.delete(queue);
        this.#delayed.delete(queue);
        this.#changed(item);
      });
    }
  }

  async #send(link: Link, item: Item): Promise<void> {
    const { topic, key, attempt: earlier } = item;
    const onDelay = (): void => {
      this.#delayed.add(queueOf(item));
      this.#changed(item);
    };
    try {
      const needsTurn =
        this.#claims.size > 0 && !earlier && !item.marks?.read && !item.marks?.delivered;
      if (needsTurn) {
        await this.#awaitTurn(link, item, onDelay);
        // This outbox may have adopted the older items meanwhile.
        if (!link.isOpen || !this.#firsts.includes(item)) return;
      }
      if (item.marks) {
        const isObsolete = (): boolean => this.#isObsolete(item);
        await this.#environment.sendMarks(link, topic, item.marks, { onDelay, isObsolete });
        this.#remove(item, undefined);
        return;
      }
      item.attempt ??= {
        clientId: link.clientId,
        time: Date.now(),
        after: this.#environment.position(topic),
      };
      // The write of an earlier attempt may still be in flight, or have failed.
      await this.#save(item);
      let id =
        earlier && (await findPublished(link, this.#environment.user, item, earlier, onDelay));
      id ??= await link.retry(async () => {
        // The item may have been discarded or confirmed meanwhile.
        if (!this.#items.includes(item)) return undefined;
        return link.publish({ ...item, properties: { ...item.properties, [KEY]: key } });
      }, onDelay);
      if (!id || !this.#items.includes(item)) {
        this.#remove(item, id);
        return;
      }
      this.#published.set(key, id);
      this.#promises.get(key)?.resolve(id);
    } catch (error) {
      if (!link.isRefusal(error)) return;
      const failure = toChatError(error, 'storage', 'cannot store the message');
      item.error = failure.toJSON();
      // Every attempt has had its answer, so the message is certainly not published.
      if (!earlier && link.isOpen) delete item.attempt;
      this.#promises.get(key)?.reject(failure);
    }
    this.#saveLater(item);
  }

  /** Waits while other tabs are sending older items of the same queue. */
  async #awaitTurn(link: Link, item: Item, onDelay: () => void): Promise<void> {
    for (let key = await this.#oldestAhead(item); key; key = await this.#oldestAhead(item)) {
      const deadline = Date.now() + TURN_WITHIN_MS;
      await link.retry(async () => {
        if ((await this.#oldestAhead(item)) !== key) return;
        if (Date.now() < deadline) throw new ChatError('unavailable', 'another tab goes first');
        this.#overtaken.set(queueOf(item), key);
      }, onDelay);
    }
  }

  /** The key of the oldest item that precedes this one in another tab, unless that has stalled. */
  async #oldestAhead(item: Item): Promise<string | undefined> {
    const { store, prefix } = this.#environment;
    const queue = queueOf(item);
    const [oldest] = [...(await store.load(prefix))]
      .flatMap(([name, other]) => (name.startsWith(this.#owner) ? [] : (other as Item)))
      .filter((other) => other.time < item.time && !other.error && queueOf(other) === queue)
      .sort((a, b) => a.time - b.time);
    return oldest?.key === this.#overtaken.get(queue) ? undefined : oldest?.key;
  }

  #remove(item: Item, outcome: ChatError | string | undefined): void {
    if (!this.#items.includes(item)) return;
    this.#items = this.#items.filter((other) => other !== item);
    if (outcome instanceof ChatError) this.#promises.get(item.key)?.reject(outcome);
    else this.#promises.get(item.key)?.resolve(outcome);
    this.#promises.delete(item.key);
    // The record of a published item is already deleted.
    const wasPublished = this.#published.delete(item.key);
    if (!wasPublished) this.#saveLater(item);
    this.#changed(item);
  }

  #changed({ topic }: Item): void {
    this.#environment.changed(topic);
    this.#sendAll();
  }

  /**
   * Writes the item's record, or deletes it if the item is done. After the close, the records
   * belong to the next client.
   */
  async #save(item: Item): Promise<void> {
    if (this.#environment.signal.aborted) return;
    const isKept = this.#items.includes(item) && !this.#published.has(item.key);
    const record = isKept ? item : undefined;
    await this.#environment.store.save(new Map([[this.#owner + item.key, record]]));
  }

  /** Writes in the background. An outdated record costs a search, but never causes a duplicate. */
  #saveLater(item: Item): void {
    this.saved = this.#save(item).catch(this.#environment.report);
  }

  async #claimOthers(): Promise<void> {
    const { store, prefix, signal, report } = this.#environment;
    const records = await store.load(prefix);
    for (const key of records.keys()) {
      const owner = key.replace(/\w+$/, '');
      if (owner === this.#owner || this.#claims.has(owner) || signal.aborted) continue;
      const claim = new AbortController();
      this.#claims.set(owner, claim);
      this.#adopt(owner, claim.signal)
        .catch((error: unknown) => {
          if (!claim.signal.aborted) report(error);
        })
        .finally(() => {
          this.#claims.delete(owner);
          claim.abort();
        });
    }
  }

  async #adopt(owner: string, signal: AbortSignal): Promise<void> {
    const { store } = this.#environment;
    await store.lock(owner, signal);
    // A paused client leaves the records to another tab, which may be online.
    if (this.#environment.isPaused()) return;
    const records = await store.load(owner);
    const items = [...records.values()] as Item[];
    const moves = new Map<string, unknown>();
    for (const key of records.keys()) moves.set(key, undefined);
    for (const item of items) moves.set(this.#owner + item.key, item);
    throwIfAborted(signal);
    await store.save(moves);
    this.#items = [...items, ...this.#items].sort((a, b) => a.time - b.time);
    this.#lastTime = Math.max(this.#lastTime, this.#items.at(-1)?.time ?? 0);
    for (const topic of new Set(items.map((item) => item.topic))) this.#environment.changed(topic);
    this.#sendAll();
    // That owner may have adopted, or outlived, outboxes that this one has not seen.
    await this.#claimOthers();
  }
}

function queueOf({ topic, marks }: Item): string {
  if (!marks) return topic;
  // A broker that is short of memory delays a private text, which must not delay the markers.
  return 'private' in marks || hasField(marks) ? `$private/${topic}` : `$chats/${topic}`;
}

function kindOf(properties: Properties): Outgoing['kind'] {
  if (EDITS in properties) return 'edit';
  if (DELETES in properties) return 'delete';
  if (REACTS_TO in properties) return 'reaction';
  if (QUIET in properties) return 'event';
  return 'message';
}

function toOutgoing({ key, topic, text, base64, properties, time, error }: Item): Outgoing {
  const target =
    properties[EDITS] ?? properties[DELETES] ?? properties[REACTS_TO] ?? properties[REPLIES_TO];
  return {
    key,
    topic,
    kind: kindOf(properties),
    target,
    text,
    base64,
    properties: ownProperties(properties),
    time,
    error: error && new ChatError(error.code, error.message),
  };
}
