// The unfinished texts of a chat, such as the answer that a bot streams. There is no I/O and no
// clock.

import { DRAFT, type Entry, ERASED } from './protocol.js';

const SHOWN_MS = 10_000;
/** Bounds the senders, and the final messages that are remembered. */
const KEPT_MAX = 100;

/** A sender's text so far. It is not stored, and its final message replaces it. */
export interface Draft {
  /** The verified user name. */
  readonly sender: string;
  /** The final message has this value in its property `draft`. */
  readonly key: string;
  readonly text: string;
}

type Final = Pick<Entry, 'sender' | 'properties'>;

const isEnded = (draft: Draft, messages: readonly Final[]): boolean =>
  messages.some(
    ({ sender, properties }) => sender === draft.sender && properties[DRAFT] === draft.key,
  );

export class Drafts {
  readonly #bySender = new Map<string, { draft: Draft; until: number }>();
  /** The latest final messages, because a draft can arrive after one was deleted. */
  #finals: Final[] = [];

  /** `entries` are the chat's messages, which may have come from a page. */
  list(now: number, entries: readonly Entry[]): Draft[] {
    for (const [sender, { draft, until }] of this.#bySender) {
      if (until <= now || isEnded(draft, [...this.#finals, ...entries])) {
        this.#bySender.delete(sender);
      }
    }
    return [...this.#bySender.values()].map(({ draft }) => draft);
  }

  /** The time at which the next draft is forgotten. */
  get nextChange(): number {
    return Math.min(...[...this.#bySender.values()].map(({ until }) => until));
  }

  takeDraft(draft: Draft, now: number): void {
    const hasSpace = this.#bySender.has(draft.sender) || this.#bySender.size < KEPT_MAX;
    if (hasSpace && !isEnded(draft, this.#finals)) {
      this.#bySender.set(draft.sender, { draft, until: now + SHOWN_MS });
    }
  }

  clear(): void {
    this.#bySender.clear();
  }

  takeMessage({ sender, properties }: Final): void {
    if (ERASED in properties) this.clear();
    if (DRAFT in properties) {
      this.#finals = [...this.#finals, { sender, properties }].slice(-KEPT_MAX);
    }
  }
}
