// Reads a chat's history for windows and listeners, without changing the chat's copy.

import type { ChatHandle } from './chat.js';
import type { Copy } from './copy.js';
import { ChatError } from './errors.js';
import { type Entry, later, type Page, type PageRequest, toEntry } from './protocol.js';

/** A page, oldest first. */
export interface Part {
  readonly entries: Entry[];
  readonly next: string | null;
  /** For a forward page: nothing is missing up to this id. */
  readonly cursor: string;
}

export async function readPage(
  chat: ChatHandle,
  request: PageRequest & { from?: number; amends_upto?: string },
): Promise<Part> {
  const link = chat.host.link();
  if (!link) {
    const code = chat.host.signal.aborted ? 'closed' : 'offline';
    throw new ChatError(code, `${chat.topic}: these messages need a connection`);
  }
  const { messages, next, upto } = await link
    .request<Page>(`$history/${chat.topic}`, request)
    .catch((error: ChatError) => {
      throw link.isRefusal(error) ? error : new ChatError('offline', error.message);
    });
  if (request.before) messages.reverse();
  return {
    entries: messages.map(toEntry),
    next,
    cursor: later(request.after ?? '', next ?? upto),
  };
}

/** The copy's entries after an id, unless its range begins later. */
export function readCopy({ data: { range } }: Copy, after: string): Part | undefined {
  if (!range || (range.older ?? '') > after) return undefined;
  return {
    entries: range.entries.filter((entry) => entry.id > after),
    next: null,
    cursor: later(after, range.cursor),
  };
}

/** Whether the same read may succeed on the next connection. */
export const isInterruption = (error: unknown): boolean =>
  error instanceof ChatError && ['offline', 'closed'].includes(error.code);
