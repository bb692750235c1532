// Keeps one connection open: it gets tokens, tries the addresses in turn, and waits between rounds.

import type { IClientOptions } from 'mqtt';
import { ChatError, toChatError } from './errors.js';
import { Link, type Receiver } from './link.js';
import { randomName } from './random.js';
import { backoff, listenersOf, sleep, throwIfAborted } from './time.js';

const TOKEN_WITHIN_MS = 30_000;
/** A revocation also refuses the new tokens of its own second, by the backend's clock. */
const REVOKED_MS = 2000;
/** A connection that has lasted this long resets the backoff. */
const STABLE_MS = 5000;

export interface Access {
  /**
   * The addresses of the nodes or of their load balancer, such as `wss://chat.example.com/mqtt`.
   * Node also takes `mqtt://` and `mqtts://`.
   */
  readonly urls: readonly string[];
  /** The MQTT user name, which must be the one that the token names. */
  readonly user: string;
  /**
   * Returns a token or a password for the client id, which is the user's name, a hyphen and 16
   * hexadecimal digits. It is called again with `refused` when the broker refuses the token, and must
   * then not return a cached one. Null means that the login has ended, and closes the client with
   * the error `logged_out`.
   */
  readonly getToken: (
    clientId: string,
    last: { readonly refused: boolean },
  ) => string | null | Promise<string | null>;
  /** Further options of MQTT.js, such as `ca` or `keepalive`. */
  readonly mqtt?: IClientOptions;
}

export interface Events extends Receiver {
  /**
   * Called first in each attempt. Returns the client id to connect with, or undefined if any will
   * do.
   */
  clientId(): string | undefined;
  /** Called before the link has opened. */
  dialing(link: Link): void;
  lost(reason: ChatError): void;
  /** Called when the next attempt begins to wait for a timer. */
  delayed(): void;
}

export class Dialer {
  readonly #access: Access;
  readonly #events: Events;
  #clientId: string;
  #token?: string;
  /** Whether the broker has refused the last token. */
  #isRefused = false;
  #link?: Link;
  #pause = new AbortController();
  /** The number of further attempts that follow a failure at once. */
  #hurried = 0;

  constructor(access: Access, events: Events) {
    this.#access = access;
    this.#events = events;
    this.#clientId = `${access.user}-${randomName()}`;
  }

  /** Connects until the signal is aborted. It can then be called again. */
  async run(signal: AbortSignal): Promise<void> {
    const { urls } = this.#access;
    // Browsers report a change of the network long before a socket fails.
    globalThis.addEventListener?.('online', () => this.wake(), { signal });
    const onOffline = (): void =>
      this.#link?.close(new ChatError('offline', 'the device is offline'));
    globalThis.addEventListener?.('offline', onOffline, { signal });
    listenersOf(signal).add(() => {
      this.#link?.close(new ChatError('closed', 'the client is closed'));
      this.wake();
    });
    this.#hurried = 0;
    let failures = 0;
    let revokedAt = -Infinity;
    for (let turn = Math.floor(Math.random() * urls.length); !signal.aborted; turn++) {
      this.#pause = new AbortController();
      const hadToken = this.#token !== undefined;
      const followsRevocation = Math.abs(Date.now() - revokedAt) < REVOKED_MS;
      const url = urls[turn % urls.length] ?? '';
      const { reason, lasted } = await this.#dial(url, signal);
      if (signal.aborted) return;
      const isRefused = reason.code === 'not_authorized';
      if (isRefused || reason.code === 'token') this.#token = undefined;
      this.#isRefused ||= isRefused;
      // An old token has probably expired, or was revoked. A later attempt reports a ban.
      const mayHaveExpired = isRefused && (hadToken || lasted >= 0);
      if (mayHaveExpired) revokedAt = Date.now();
      const isTemporary = mayHaveExpired || (isRefused && followsRevocation);
      this.#events.lost(isTemporary ? new ChatError('offline', reason.message) : reason);
      failures = lasted > STABLE_MS ? 0 : failures + 1;
      if (this.#hurried-- > 0) continue;
      this.#events.delayed();
      const failedRounds = Math.floor(failures / urls.length);
      await sleep(backoff(failedRounds), this.#pause.signal);
    }
  }

  /** Ends all waits for retries, and tries each address, and a new token, without waiting. */
  hurry(): void {
    this.#hurried = this.#access.urls.length;
    this.#pause.abort();
    this.#link?.hurry();
  }

  /** Ends the wait before the next attempt, or checks the open connection. */
  wake(): void {
    this.#pause.abort();
    this.#link?.probe();
  }

  /**
   * Resolves when the connection has ended. `lasted` is the number of milliseconds that it was
   * open, or -1 if it never opened.
   */
  async #dial(url: string, signal: AbortSignal): Promise<{ reason: ChatError; lasted: number }> {
    const clientId = this.#events.clientId() ?? this.#clientId;
    if (clientId !== this.#clientId) this.#token = undefined;
    this.#clientId = clientId;
    try {
      this.#token ??= await this.#getToken(clientId, signal);
      this.#isRefused = false;
      throwIfAborted(signal);
      const { mqtt, user } = this.#access;
      const options = { ...mqtt, clientId, username: user, password: this.#token };
      const link = new Link(url, options, this.#events);
      this.#link = link;
      this.#events.dialing(link);
      await link.opened;
      const openedAt = Date.now();
      const reason = await link.closed;
      return { reason, lasted: Date.now() - openedAt };
    } catch (error) {
      return { reason: toChatError(error, 'offline', url), lasted: -1 };
    }
  }

  async #getToken(clientId: string, signal: AbortSignal): Promise<string> {
    const done = new AbortController();
    const end = (): void => done.abort();
    listenersOf(signal).add(end);
    try {
      const timeout = sleep(TOKEN_WITHIN_MS, done.signal).then(() =>
        Promise.reject(new Error('no result within 30 s')),
      );
      timeout.catch(() => undefined);
      const token: unknown = await Promise.race([
        this.#access.getToken(clientId, { refused: this.#isRefused }),
        timeout,
      ]);
      if (token === null) throw new ChatError('logged_out', 'the login has ended');
      if (typeof token !== 'string') throw new Error('it must return a string');
      return token;
    } catch (error) {
      throw toChatError(error, 'token', 'getToken has failed');
    } finally {
      listenersOf(signal).delete(end);
      end();
    }
  }
}
