// What a list of entries shows, with edits, deletes, erasures and reactions applied. Each list is ordered by id. There is no I/O and no clock.

import {
  DELETES,
  EDITS,
  type Entry,
  ERASED,
  ERASED_UPTO,
  EVENT_TARGET,
  EVENT_TYPE,
  KEY,
  type Properties,
  QUIET,
  REACTS_OFF,
  REACTS_TO,
  REPLIES_TO,
} from './protocol.js';
import { sha256 } from './sha256.js';

export interface Message {
  /** Later messages of a chat have higher ids, compared as text. */
  readonly id: string;
  /** The idempotency key. For an own message, it is the `key` that it had in the outbox. */
  readonly key: string | undefined;
  /** The verified user name; undefined if a backend named none. */
  readonly sender: string | undefined;
  /** The time of publication, in Unix milliseconds. */
  readonly time: number;
  /** The text of the latest edit. It is undefined if the payload is not UTF-8, or too large for the list or a page. */
  readonly text: string | undefined;
  /** The payload if it is not UTF-8. Read binary messages with `bytesOf`, since some are UTF-8 by chance. */
  readonly base64?: string;
  /** The users whom the sender has mentioned. */
  readonly mentions: readonly string[];
  readonly edited: boolean;
  /** The id of the message that this one answers. */
  readonly replyTo: string | undefined;
  readonly reactions: readonly Reaction[];
  /** The original's user properties, without the broker's. */
  readonly properties: Properties;
}

export interface Reaction {
  /** Any text that a member has sent. */
  readonly emoji: string;
  /** By name. */
  readonly users: readonly string[];
}

/** A quiet message of the application, such as a pin or a vote. Any member can send any event, so check its `sender`. */
export interface ChatEvent extends Pick<
  Message,
  'id' | 'key' | 'sender' | 'time' | 'text' | 'base64'
> {
  readonly type: string;
  /** The id of the message that it concerns. */
  readonly target: string | undefined;
}

/** Whether the entry is a message of its own, which counts as unread. */
export const isVisible = ({ properties }: Entry): boolean =>
  !(QUIET in properties || EDITS in properties || DELETES in properties);

export const isRemoval = ({ properties }: Entry): boolean =>
  DELETES in properties || ERASED in properties;

/** Joins entries in any order and with duplicates, and leaves out those that are removed. The removals stay, for pages that are on their way. */
export function merge(entries: readonly Entry[], added: readonly Entry[]): Entry[] {
  const all = [...new Map([...added, ...entries].map((entry) => [entry.id, entry])).values()].sort(
    (a, b) => (a.id < b.id ? -1 : 1),
  );
  const removed = new Set<string | undefined>();
  const erasedUpto = new Map<string, string>();
  for (const { properties } of all) {
    const [deleted, erased] = [properties[DELETES], properties[ERASED]];
    if (deleted) removed.add(deleted);
    if (erased?.startsWith('message:')) removed.add(erased.slice('message:'.length));
    else if (erased) erasedUpto.set(erased, properties[ERASED_UPTO] ?? '');
  }
  const names = new Map<string, string>();
  const hasErasedSender = ({ id, sender }: Entry): boolean => {
    if (sender === undefined || erasedUpto.size === 0) return false;
    const name = names.get(sender) ?? `user:${sha256(sender).slice(0, 32)}`;
    names.set(sender, name);
    return id < (erasedUpto.get(name) ?? '');
  };
  return all.flatMap((entry) => {
    const { id, properties } = entry;
    if (id < (erasedUpto.get('topic') ?? '') || removed.has(properties[EDITS])) return [];
    if (ERASED in properties || !(removed.has(id) || hasErasedSender(entry))) return [entry];
    return remainsOf(entry, DELETES in properties || removed.has(id) ? DELETES : EDITS);
  });
}

/** An erased delete or edit stays without its sender and text, or the original would return. */
function remainsOf(entry: Entry, property: string): Entry[] {
  const original = entry.properties[property];
  if (!original) return [];
  return [
    {
      id: entry.id,
      time: entry.time,
      expires: entry.expires,
      sender: undefined,
      text: '',
      properties: { [property]: original },
    },
  ];
}

/** Takes entries that `merge` has returned. Edits and reactions whose original is missing show nothing. */
export function toMessages(entries: readonly Entry[]): Message[] {
  const edits = new Map<string, Entry>();
  const reactions = new Map<string, Map<string, Set<string>>>();
  for (const entry of entries) {
    const { sender, text, properties } = entry;
    const [edited, target] = [properties[EDITS], properties[REACTS_TO]];
    if (edited) {
      edits.set(edited, entry);
    } else if (target && sender && text && !isVisible(entry)) {
      const ofTarget = reactions.get(target) ?? new Map<string, Set<string>>();
      const users = ofTarget.get(text) ?? new Set();
      if (REACTS_OFF in properties) users.delete(sender);
      else users.add(sender);
      reactions.set(target, ofTarget.set(text, users));
    }
  }
  return entries
    .filter(isVisible)
    .map(({ id, sender, time, text, base64, mentions = [], properties }) => ({
      id,
      key: properties[KEY],
      sender,
      time,
      text: edits.has(id) ? edits.get(id)?.text : text,
      base64: edits.has(id) ? edits.get(id)?.base64 : base64,
      mentions,
      edited: edits.has(id),
      replyTo: properties[REPLIES_TO],
      reactions: [...(reactions.get(id) ?? [])]
        .filter(([, users]) => users.size > 0)
        .map(([emoji, users]) => ({ emoji, users: [...users].sort() })),
      properties: ownProperties(properties),
    }));
}

export function toEvents(entries: readonly Entry[]): ChatEvent[] {
  return entries.flatMap(({ id, sender, time, text, base64, properties }) => {
    const type = properties[EVENT_TYPE];
    return type && QUIET in properties
      ? {
          id,
          key: properties[KEY],
          sender,
          time,
          text,
          base64,
          type,
          target: properties[EVENT_TARGET],
        }
      : [];
  });
}

export const isReserved = (name: string): boolean =>
  name.startsWith('magpie-') || [REACTS_TO, REACTS_OFF, REPLIES_TO].includes(name);

export const ownProperties = (properties: Properties): Properties =>
  Object.fromEntries(Object.entries(properties).filter(([name]) => !isReserved(name)));

export const unexpired = (entries: readonly Entry[], now: number): Entry[] =>
  entries.filter((entry) => (entry.expires ?? Infinity) > now);

export const nextExpiry = (entries: readonly Entry[]): number =>
  entries.reduce((first, entry) => Math.min(first, entry.expires ?? Infinity), Infinity);

/** The newest visible entry and its edits. */
export function newestOf(entries: readonly Entry[]): Entry[] {
  const id = entries.findLast(isVisible)?.id;
  return id === undefined
    ? []
    : entries.filter((entry) => entry.id === id || entry.properties[EDITS] === id);
}
