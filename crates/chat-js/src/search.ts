// Finds out whether a message whose PUBACK never came was published.

import { ChatError } from './errors.js';
import type { Link, Publication } from './link.js';
import {
  DELETES,
  ERASED,
  ERASED_UPTO,
  type Entry,
  hasPayload,
  KEY,
  type Page,
  toEntry,
} from './protocol.js';

/** The broker remembers an idempotency key for at least ten minutes. */
const KEY_LASTS_MS = 9 * 60_000;

export interface Attempt {
  readonly clientId: string;
  /** By the device's clock, in Unix milliseconds. */
  readonly time: number;
  /** An id that precedes the message, if the device knew the chat. */
  readonly after: string | undefined;
}

/**
 * Returns the message's id, or undefined if it is safe to send it again with its key. Throws
 * `unknown_outcome` if it may have been published and removed since, because sending it again would
 * bring back a deleted text.
 */
export async function findPublished(
  link: Link,
  user: string,
  message: Publication & { key: string },
  attempt: Attempt,
  onDelay?: () => void,
): Promise<string | undefined> {
  let mayBeGone = false;
  try {
    let { after } = attempt;
    while (true) {
      const request = after ? { after, limit: 1000 } : { from: 0, limit: 1000 };
      const page = await link.request<Page>(`$history/${message.topic}`, request, { onDelay });
      const entries = page.messages.map(toEntry);
      const own = entries.filter((entry) => entry.sender === user);
      const found = own.find((entry) => entry.properties[KEY] === message.key);
      if (found) return found.id;
      const mayBeRemoved = entries.some((entry) => removesAfter(entry, attempt.after ?? ''));
      // A message that is too large for a page comes without its key.
      const mayLackKey = !own.every(hasPayload);
      mayBeGone ||= page.gap || mayBeRemoved || mayLackKey;
      if (!page.next) break;
      after = page.next;
    }
  } catch (error) {
    if (!link.isRefusal(error)) throw error;
    mayBeGone = true;
  }
  const age = Date.now() - attempt.time;
  const hasExpired = age >= (message.expiresIn ?? Infinity) * 1000;
  const isKeyRemembered = age >= 0 && age < KEY_LASTS_MS;
  mayBeGone ||= hasExpired;
  if (!mayBeGone || isKeyRemembered) return undefined;
  throw new ChatError(
    'unknown_outcome',
    'the message may have been sent and removed while this device was offline',
  );
}

function removesAfter({ properties }: Entry, id: string): boolean {
  const erasedId = properties[ERASED_UPTO] ?? properties[ERASED]?.slice('message:'.length);
  const removedId = properties[DELETES] ?? erasedId ?? '';
  return removedId > id;
}
