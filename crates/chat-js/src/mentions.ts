// Keeps the unread mentions of a chat that has more unread messages than a row counts. There is no
// I/O and no clock.

import { EDITS, type Entry } from './protocol.js';
import { merge } from './timeline.js';

const MENTIONS_KEPT = 99;

export interface Mentioned {
  /** The messages and their latest edits, without their content. */
  readonly entries: Entry[];
  /** No mention is missing up to this id. */
  readonly cursor: string;
}

/** Takes the entries that follow the cursor. `counts` selects the unread mentions of the user. */
export function withMentions(
  known: Mentioned | undefined,
  added: readonly Entry[],
  cursor: string,
  counts: (entry: Entry) => boolean,
): Mentioned {
  const all = merge(known?.entries ?? [], added);
  const edits = new Map(all.map((entry) => [entry.properties[EDITS], entry]));
  const bare = { text: '', base64: undefined, properties: {} };
  // An edit may add the mention to a message that no search has returned.
  const edited = [...edits].flatMap(([id, edit]) => (id ? { ...edit, ...bare, id } : []));
  const messages = merge(all.filter(counts), edited.filter(counts)).slice(-MENTIONS_KEPT);
  const entries = messages.flatMap((message): Entry[] => {
    const edit = edits.get(message.id);
    const original = { ...message, ...bare };
    return edit
      ? [original, { ...edit, ...bare, properties: { [EDITS]: message.id } }]
      : [original];
  });
  return { entries, cursor };
}
