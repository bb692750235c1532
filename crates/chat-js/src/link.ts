// One MQTT connection. It never reconnects or resends, and it hides the peculiarities of MQTT.js.

import mqtt, {
  type IClientOptions,
  type IConnackPacket,
  type IDisconnectPacket,
  type IPublishPacket,
  type MqttClient,
  type Packet,
} from 'mqtt';
import { fromBase64, toUtf8 } from './bytes.js';
import type { Draft } from './drafts.js';
import { ChatError, type ErrorCode, isTemporary } from './errors.js';
import {
  DRAFT,
  type Entry,
  MENTION,
  MENTIONS_MAX,
  type Notice,
  type Page,
  type PageRequest,
  type Properties,
} from './protocol.js';
import { backoff, sleep } from './time.js';

const CONNECT_WITHIN_MS = 10_000;
/**
 * Answers come at QoS 0. If one is lost, the device cannot know what else it has missed, so it
 * reconnects.
 */
const ANSWER_WITHIN_MS = 60_000;
const PONG_WITHIN_MS = 3000;
/** This stays below the broker's default limit of 32 unanswered requests. */
const IN_FLIGHT_MAX = 16;
const WANTED = ['id', 'sender'];
const QUOTA_EXCEEDED = 0x97;
const BANNED = 0x8a;
const NOT_AUTHORIZED = [0x86, 0x87, BANNED];
/** The DISCONNECT codes that blame a packet. */
const BAD_PACKET: Record<number, ErrorCode> = {
  0x81: 'bad_request',
  0x82: 'bad_request',
  0x90: 'bad_request',
  0x95: 'too_large',
};

export interface Publication {
  readonly topic: string;
  readonly text: string;
  /** A binary payload, in place of the text. */
  readonly base64?: string;
  readonly mentions?: readonly string[];
  readonly properties: Properties;
  /** In seconds. */
  readonly expiresIn?: number;
}

export interface Receiver {
  message(topic: string, entry: Entry): void;
  notice(notice: Notice): void;
  draft?(topic: string, draft: Draft): void;
}

type Puback = Extract<Packet, { cmd: 'puback' }>;

export interface RequestOptions<T> {
  /** Gets the answer before the next packet is read, which a promise cannot guarantee. */
  readonly take?: (answer: T) => void;
  /** While this is true, other requests and messages overtake the request in the queue. */
  readonly canWait?: () => boolean;
  /** A marker at QoS 0 is cheaper for the broker, which answers it later. */
  readonly isMarker?: boolean;
  /** Called whenever the request begins to wait for a retry. */
  readonly onDelay?: () => void;
  /** If this is true before an attempt, nothing is sent, and the answer is empty. */
  readonly isObsolete?: () => boolean;
}

interface Answer {
  request_id?: number;
  event?: string;
  error?: string;
  code?: ErrorCode;
}

export class Link {
  readonly clientId: string;
  /** Rejects with the reason if the connection ends first. */
  readonly opened: Promise<void>;
  /** Resolves with the reason. */
  readonly closed: Promise<ChatError>;
  readonly #client: MqttClient;
  readonly #end = new AbortController();
  /** The functions that reject the promises that wait for this connection. */
  readonly #waiting = new Set<(error: ChatError) => void>();
  readonly #acks = new Map<number | undefined, Puback>();
  readonly #answers = new Map<number | undefined, (answer: Answer) => void>();
  readonly #queue: { start: () => void; canWait?: () => boolean }[] = [];
  /** Aborted to end the waits for retries. */
  #delays = new AbortController();
  /** A broker before release 0.9.0 lacks some of the filters for pages. */
  #hasFilters = true;
  #freeSlots = IN_FLIGHT_MAX;
  #packetMax = Infinity;
  #requests = 0;
  #blame?: ChatError;
  #reason?: ChatError;
  #packets = 0;

  constructor(url: string, options: IClientOptions & { clientId: string }, receiver: Receiver) {
    this.clientId = options.clientId;
    this.closed = new Promise((resolve) => this.#waiting.add(resolve));
    this.#client = mqtt.connect(url, {
      keepalive: 30,
      connectTimeout: CONNECT_WITHIN_MS,
      // The default needs a `blob:` worker, which a Content Security Policy may forbid.
      timerVariant: 'native',
      ...options,
      protocolVersion: 5,
      clean: true,
      reconnectPeriod: 0,
      resubscribe: false,
      queueQoSZero: false,
      properties: { userProperties: { 'magpie-want': WANTED } },
    });
    this.opened = this.#until((resolve) => this.#client.once('connect', () => resolve()));
    this.#client.on('packetreceive', (packet) => {
      this.#packets++;
      if (packet.cmd === 'connack') this.#takeConnack(url, packet);
      // MQTT.js passes a successful PUBACK to no callback.
      if (packet.cmd === 'puback') this.#acks.set(packet.messageId, packet);
      if (packet.cmd === 'disconnect') this.#takeDisconnect(url, packet);
      if (packet.cmd === 'publish' && this.isOpen) this.#takePublish(packet, receiver);
    });
    this.#client.on('error', (cause) => {
      const message = cause.message || 'the connection has failed';
      this.close(new ChatError('offline', `${url}: ${message}`, { cause }));
    });
    this.#client.on('close', () =>
      this.close(new ChatError('offline', `${url}: the connection is closed`)),
    );
  }

  get isOpen(): boolean {
    return !this.#reason;
  }

  /** Closes the connection, and rejects every pending operation with this reason. */
  close(reason: ChatError): void {
    if (!this.isOpen) return;
    this.#reason = reason;
    this.#end.abort();
    this.#delays.abort();
    for (const reject of this.#waiting) reject(reason);
    this.#client.end(true);
  }

  /**
   * Closes the connection unless the broker responds soon. A socket can die unnoticed while the
   * device sleeps.
   */
  async probe(): Promise<void> {
    const packets = this.#packets;
    if (!this.isOpen || packets === 0) return;
    this.#client.sendPing();
    await sleep(PONG_WITHIN_MS, this.#end.signal);
    if (this.#packets === packets) this.close(new ChatError('offline', 'no answer to a ping'));
  }

  /** Repeats the tasks that wait for a retry now. */
  hurry(): void {
    if (!this.isOpen) return;
    this.#delays.abort();
    this.#delays = new AbortController();
  }

  /** Repeats the task while it fails for a temporary reason. */
  async retry<T>(task: () => Promise<T>, onDelay?: () => void): Promise<T> {
    for (let failures = 0; ; failures++) {
      try {
        return await task();
      } catch (error) {
        if (!isTemporary(error)) throw error;
      }
      onDelay?.();
      await sleep(backoff(failures), this.#delays.signal);
      if (!this.isOpen) throw this.#reason;
    }
  }

  /** Whether an error of `publish` concerns the message, and not merely the connection. */
  isRefusal(error: unknown): boolean {
    return error !== this.#reason;
  }

  /** Publishes at QoS 1, and resolves with the id. A delete that finds nothing has none. */
  publish(publication: Publication): Promise<string | undefined> {
    return this.#withSlot(async () => {
      try {
        return await this.#publish(publication);
      } catch (error) {
        // A message that ends every connection would block the outbox for ever.
        throw this.#blame ?? error;
      }
    });
  }

  /** Repeats a request until it gets an answer or a final error. */
  request<T>(topic: string, body: object, options: RequestOptions<T> = {}): Promise<T> {
    return this.retry(
      () => this.#withSlot(() => this.#request(topic, body, options), options.canWait),
      options.onDelay,
    );
  }

  /** Requests a page of history. It is unfiltered if the broker has no filters. */
  async page(chat: string, request: PageRequest, options?: RequestOptions<Page>): Promise<Page> {
    const send = (body: PageRequest): Promise<Page> =>
      this.request(`$history/${chat}`, body, options);
    const {
      without_quiet: withoutQuiet,
      without_superseded: lacksEdits,
      property,
      ...unfiltered
    } = request;
    const isFiltered = !!(withoutQuiet || property);
    if (!this.#hasFilters || !(isFiltered || lacksEdits)) return send(unfiltered);
    try {
      return { ...(await send(request)), isFiltered, lacksEdits };
    } catch (error) {
      if (!['bad_request', 'not_enabled'].includes((error as ChatError).code)) throw error;
    }
    const page = await send(unfiltered);
    this.#hasFilters = false;
    return page;
  }

  /** Sends a request at QoS 0, without waiting for its answer. */
  notify(topic: string, body: object): void {
    if (this.isOpen) this.#client.publish(topic, JSON.stringify(body));
  }

  async #request<T>(
    topic: string,
    body: object,
    { take, isMarker, isObsolete }: RequestOptions<T>,
  ): Promise<T> {
    if (isObsolete?.()) return {} as T;
    this.#requests++;
    const id = this.#requests;
    const timer = setTimeout(
      () => this.close(new ChatError('offline', `no answer on ${topic}`)),
      ANSWER_WITHIN_MS,
    );
    const answered = this.#until<Answer>((resolve) =>
      this.#answers.set(id, (answer) => {
        if (!answer.error) take?.(answer as T);
        resolve(answer);
      }),
    );
    try {
      const request = { ...body, request_id: id };
      // A marker at QoS 0 holds its slot for longer, so such markers get only half of the slots.
      const usesQos0 = isMarker && this.#freeSlots > IN_FLIGHT_MAX / 2;
      let acknowledged: Promise<unknown> | undefined;
      if (usesQos0) this.notify(topic, request);
      else acknowledged = this.#publish({ topic, text: JSON.stringify(request), properties: {} });
      const [answer] = await Promise.all([answered, acknowledged]);
      if (answer.error) {
        throw new ChatError(answer.code ?? 'bad_request', `${topic}: ${answer.error}`);
      }
      return answer as T;
    } finally {
      clearTimeout(timer);
      // Ends the wait of a request that was refused in its PUBACK.
      this.#answers.get(id)?.({ error: 'refused' });
      this.#answers.delete(id);
    }
  }

  async #publish(publication: Publication): Promise<string | undefined> {
    const { topic, text, base64, mentions = [], expiresIn } = publication;
    const payload = base64 ? fromBase64(base64) : text;
    const properties = {
      ...publication.properties,
      ...(mentions.length > 0 && { [MENTION]: [...mentions] }),
    };
    // The broker would close the connection for a packet that is too large.
    const size = packetSize(topic, payload, properties, expiresIn);
    if (size > this.#packetMax) {
      throw new ChatError(
        'too_large',
        `the message has ${size} bytes, and the broker accepts ${this.#packetMax}`,
      );
    }
    const packetProperties = {
      ...(Object.keys(properties).length > 0 && { userProperties: properties }),
      ...(expiresIn !== undefined && { messageExpiryInterval: expiresIn }),
    };
    const options = { qos: 1, properties: packetProperties } as const;
    const puback = await this.#until<Puback>((resolve) => {
      this.#client.publish(topic, payload as Buffer, options, (_error, packet) => {
        const ack = this.#acks.get(packet?.messageId);
        this.#acks.delete(packet?.messageId);
        if (ack) resolve(ack);
      });
    });
    return publishedId(puback);
  }

  /** Limits the tasks in flight, because MQTT.js ignores the broker's Receive Maximum. */
  async #withSlot<T>(task: () => Promise<T>, canWait?: () => boolean): Promise<T> {
    if (this.#freeSlots > 0) this.#freeSlots--;
    else await this.#until((start) => this.#queue.push({ start, canWait }));
    try {
      return await task();
    } finally {
      const firstUrgent = this.#queue.findIndex((waiting) => !waiting.canWait?.());
      const [next] = this.#queue.splice(firstUrgent < 0 ? 0 : firstUrgent, 1);
      if (next) next.start();
      else this.#freeSlots++;
    }
  }

  /** Returns a promise that `start` resolves. It is rejected if the connection ends first. */
  #until<T = void>(start: (resolve: (value: T) => void) => unknown): Promise<T> {
    return new Promise((resolve, reject) => {
      if (!this.isOpen) throw this.#reason;
      this.#waiting.add(reject);
      start((value) => {
        this.#waiting.delete(reject);
        resolve(value);
      });
    });
  }

  #takeConnack(url: string, { reasonCode = 0, properties = {} }: IConnackPacket): void {
    const granted = [properties.userProperties?.['magpie-want']].flat();
    if (reasonCode !== 0) {
      const reason = properties.reasonString ?? explainRefusal(reasonCode);
      const message = `${url} refused the connection with ${hex(reasonCode)}: ${reason}`;
      const isFull = reasonCode === QUOTA_EXCEEDED;
      this.close(
        new ChatError(isFull ? 'connection_limit' : connectionErrorCode(reasonCode), message),
      );
    } else if (!WANTED.every((name) => granted.includes(name))) {
      const message = `${url} sends no message ids or senders: it must be MagpieMQ with data format 6`;
      this.close(new ChatError('not_enabled', message));
    }
    this.#freeSlots = Math.min(IN_FLIGHT_MAX, properties.receiveMaximum ?? Infinity);
    this.#packetMax = properties.maximumPacketSize ?? Infinity;
    // MQTT.js would apply the broker's limit to the packets that it receives, and a page may be
    // larger.
    delete properties.maximumPacketSize;
  }

  #takeDisconnect(url: string, { reasonCode = 0, properties }: IDisconnectPacket): void {
    const reason = properties?.reasonString ? `: ${properties.reasonString}` : '';
    const message = `${url} closed the connection with ${hex(reasonCode)}${reason}`;
    const packetError = BAD_PACKET[reasonCode];
    if (packetError) this.#blame = new ChatError(packetError, message);
    this.close(new ChatError(connectionErrorCode(reasonCode), message));
  }

  #takePublish({ topic, payload, properties }: IPublishPacket, receiver: Receiver): void {
    const text = decode(payload as Buffer);
    if (/^\$(chats|history|timeline)\//.test(topic)) {
      const body = parse(text);
      if (body?.event) receiver.notice(body as Notice);
      else if (body) this.#answers.get(body.request_id)?.(body);
      return;
    }
    const {
      'magpie-id': id,
      'magpie-time': time,
      'magpie-sender': sender,
      ...rest
    } = firstValues(properties?.userProperties);
    // A message without an id was published at QoS 0, and is not part of the chat's history.
    if (!id) {
      const key = rest[DRAFT];
      if (key && sender && text !== undefined) receiver.draft?.(topic, { sender, key, text });
      return;
    }
    const remaining = properties?.messageExpiryInterval;
    // The expiry counts from the publication, because the packet may have waited in the socket of a
    // frozen device.
    const expires = remaining === undefined ? undefined : Number(time) + remaining * 1000;
    const base64 = text === undefined ? payload.toString('base64') : undefined;
    const mentions = [properties?.userProperties?.[MENTION] ?? []].flat().slice(0, MENTIONS_MAX);
    receiver.message(topic, {
      id,
      time: Number(time),
      sender,
      text,
      base64,
      mentions,
      properties: rest,
      expires,
    });
  }
}

/** Returns the message id in a PUBACK, or throws the broker's refusal. */
function publishedId({ reasonCode = 0, properties }: Puback): string | undefined {
  const { 'magpie-id': id, 'magpie-final': final } = firstValues(properties?.userProperties);
  if (reasonCode < 0x80) return id;
  let code: ErrorCode = 'bad_request';
  if (final === undefined) code = 'unavailable';
  else if (reasonCode === QUOTA_EXCEEDED) code = 'quota_exceeded';
  else if (NOT_AUTHORIZED.includes(reasonCode)) code = 'not_authorized';
  throw new ChatError(
    code,
    properties?.reasonString ?? `the broker refused the message with ${hex(reasonCode)}`,
  );
}

/** The error code for the reason code of a CONNACK or a DISCONNECT. */
const connectionErrorCode = (reasonCode: number): ErrorCode =>
  NOT_AUTHORIZED.includes(reasonCode) ? 'not_authorized' : 'offline';

/** Explains a CONNACK that has no reason string. */
function explainRefusal(reasonCode: number): string {
  if (reasonCode === BANNED) return 'banned';
  if (reasonCode === QUOTA_EXCEEDED) return 'too many sessions';
  return NOT_AUTHORIZED.includes(reasonCode) ? 'check the user and the token' : 'not available now';
}

const hex = (code: number): string => `0x${code.toString(16).toUpperCase()}`;

export const byteLength = (text: string): number => toUtf8(text).length;

/** Keeps the first value of a repeated property, which MQTT.js turns into an array. */
function firstValues(properties: Record<string, string | string[]> = {}): Properties {
  return Object.fromEntries(
    Object.entries(properties).map(([name, value]) => [name, [value].flat()[0] ?? '']),
  );
}

/** Returns undefined unless the payload is UTF-8. React Native has no `TextDecoder`. */
function decode(payload: Buffer): string | undefined {
  const text = payload.toString();
  // Invalid bytes decode to U+FFFD, but a valid text may contain that character too.
  const isInvalid =
    text.includes('\ufffd') && toUtf8(text).some((byte, index) => byte !== payload[index]);
  return isInvalid ? undefined : text;
}

function parse(text = ''): Answer | null | undefined {
  try {
    return JSON.parse(text) as Answer | null;
  } catch {
    return undefined;
  }
}

/** The size of a PUBLISH at QoS 1 (MQTT 5, section 3.3). */
function packetSize(
  topic: string,
  payload: string | Uint8Array,
  properties: Record<string, string | string[]>,
  expiresIn?: number,
): number {
  let propertyBytes = expiresIn === undefined ? 0 : 5;
  for (const [name, values] of Object.entries(properties)) {
    // A user property has an identifier, and two strings with their lengths.
    for (const value of [values].flat()) propertyBytes += 5 + byteLength(name + value);
  }
  // The variable header has the topic with its length, the packet identifier, and the properties.
  const headerBytes = 2 + byteLength(topic) + 2 + withLength(propertyBytes);
  const payloadBytes = typeof payload === 'string' ? byteLength(payload) : payload.length;
  return 1 + withLength(headerBytes + payloadBytes);
}

/** Adds the size of the Variable Byte Integer that precedes so many bytes. */
function withLength(size: number): number {
  return size + [0, 2 ** 7, 2 ** 14, 2 ** 21].filter((bound) => size >= bound).length;
}
