// Watches a chat while its members have a subscriber.

import type { Host } from './chat.js';
import type { Copy } from './copy.js';
import { ChatError } from './errors.js';
import type { Link } from './link.js';
import type { MemberNotice, WatchAnswer } from './protocol.js';
import { type Member, Roster } from './roster.js';
import { Derived } from './state.js';
import { Alarm, backoff } from './time.js';

export class Watch {
  readonly members = new Derived<readonly Member[]>(
    () => this.roster.members(Date.now()),
    () => this.update(),
  );
  roster = new Roster();
  error?: ChatError;
  readonly #topic: string;
  readonly #host: Host;
  readonly #changed: () => void;
  readonly #typingEnd: Alarm;
  /** No notice says that the user has got `receipts`, so a refused watch is requested again. */
  readonly #retry: Alarm;
  #refusals = 0;
  /** The connection and the membership for which the watch was requested. */
  #active?: { link: Link; copy: Copy };
  #isRequesting = false;

  constructor(topic: string, host: Host, changed: () => void) {
    this.#topic = topic;
    this.#host = host;
    this.#changed = changed;
    this.#typingEnd = new Alarm(host.signal, () => this.#show());
    this.#retry = new Alarm(host.signal, () => {
      if (this.#active && !this.#isRequesting) this.#request(this.#active.link, true);
    });
  }

  /** Starts or ends the watch, whichever is due. */
  update(): void {
    const link = this.#host.link();
    const copy = this.#host.copy(this.#topic);
    const isOutdated = this.#active && (this.#active.link !== link || this.#active.copy !== copy);
    if (!copy || isOutdated) this.#end();
    if (this.#isRequesting || !link || !copy) return;
    const isActive = this.#active !== undefined;
    if (isActive === this.members.isUsed) return;
    if (isActive) this.#end();
    else this.#active = { link, copy };
    this.#request(link, this.members.isUsed);
  }

  takeNotice(notice: MemberNotice): void {
    if (!this.#active) return;
    this.roster.takeNotice(notice, Date.now());
    this.#show();
  }

  takeMessage(sender: string): void {
    if (!this.#active) return;
    this.roster.takeMessage(sender);
    this.#show();
  }

  /** Requests the watch again after the broker has ended it. */
  takeStale(): void {
    this.#end();
    this.update();
  }

  async #request(link: Link, watch: boolean): Promise<void> {
    this.#isRequesting = true;
    const take = (answer: WatchAnswer): void => {
      if (!this.#active) return;
      this.roster.takeAnswer(answer);
      this.error = undefined;
    };
    try {
      await link.request(`$chats/${this.#topic}`, { watch }, { take });
    } catch (error) {
      if (!(error instanceof ChatError)) throw error;
      if (this.#active && link.isRefusal(error)) {
        this.error = error;
        this.roster = new Roster();
        this.#retry.set(Date.now() + backoff(this.#refusals++));
      }
    }
    this.#isRequesting = false;
    this.#show();
    this.update();
  }

  #end(): void {
    this.#active = undefined;
    this.error = undefined;
    this.#refusals = 0;
    this.#retry.set(Infinity);
    if (this.#host.copy(this.#topic)) this.roster.takeEnd();
    else this.roster = new Roster();
    this.#show();
  }

  #show(): void {
    this.#typingEnd.set(this.roster.nextChange(Date.now()));
    this.members.invalidate();
    this.#changed();
  }
}
