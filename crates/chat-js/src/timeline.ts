// Turns a list of entries into messages, with edits, deletes, erasures and reactions applied. Each
// list is ordered by id. There is no I/O and no clock.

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
  /**
   * The text of the latest edit. It is undefined if the payload is not UTF-8, or too large for the
   * list or a page.
   */
  readonly text: string | undefined;
  /**
   * The payload if it is not UTF-8. Read binary messages with `bytesOf`, since some are UTF-8 by
   * chance.
   */
  readonly base64?: string;
  /** The users whom the sender has mentioned: in the latest edit if that says so, or originally. */
  readonly mentions: readonly string[];
  readonly edited: boolean;
  /** The id of the message that this one answers. */
  readonly replyTo: string | undefined;
  readonly reactions: readonly Reaction[];
  /**
   * Whether it may have earlier reactions than those in `reactions`: they are not loaded yet, or
   * 2,000 later ones follow them.
   */
  readonly moreReactions: boolean;
  /** The original's user properties, without the broker's. */
  readonly properties: Properties;
}

export interface Reaction {
  /** Any text that a member has sent. */
  readonly emoji: string;
  /** Sorted by name. */
  readonly users: readonly string[];
}

/**
 * A quiet message of the application, such as a pin or a vote. Any member can send any event, so
 * check its `sender`.
 */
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

/** Whether `without_quiet` leaves the entry out of a page. */
export const isQuiet = (entry: Entry): boolean =>
  QUIET in entry.properties && !(EDITS in entry.properties) && !isRemoval(entry);

export const isEvent = ({ properties }: Entry): boolean => EVENT_TYPE in properties;

/**
 * Joins entries in any order and with duplicates, and leaves out those that are removed. The
 * removals themselves stay, because they also apply to pages that are still in flight.
 */
export function merge(entries: readonly Entry[], added: readonly Entry[]): Entry[] {
  const byId = new Map([...added, ...entries].map((entry) => [entry.id, entry]));
  const all = [...byId.values()].sort((a, b) => (a.id < b.id ? -1 : 1));
  const removedIds = new Set<string | undefined>();
  /** For `topic` and for each `user:DIGEST`, the id below which the messages are erased. */
  const erasedUpto = new Map<string, string>();
  for (const { properties } of all) {
    const deleted = properties[DELETES];
    const erased = properties[ERASED];
    if (deleted) removedIds.add(deleted);
    if (erased?.startsWith('message:')) removedIds.add(erased.slice('message:'.length));
    else if (erased) erasedUpto.set(erased, properties[ERASED_UPTO] ?? '');
  }

  const digests = new Map<string, string>();
  const hasErasedSender = ({ id, sender }: Entry): boolean => {
    if (sender === undefined || erasedUpto.size === 0) return false;
    const digest = digests.get(sender) ?? sha256(sender).slice(0, 32);
    digests.set(sender, digest);
    return id < (erasedUpto.get(`user:${digest}`) ?? '');
  };

  return all.flatMap((entry) => {
    const { id, properties } = entry;
    const isTopicErased = id < (erasedUpto.get('topic') ?? '');
    if (isTopicErased || removedIds.has(properties[EDITS])) return [];
    if (ERASED in properties) return [entry];
    if (removedIds.has(id)) return remainsOf(entry, DELETES);
    if (hasErasedSender(entry)) return remainsOf(entry, DELETES in properties ? DELETES : EDITS);
    return [entry];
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

/**
 * Takes entries that `merge` has returned. Edits and reactions whose original is missing show
 * nothing. Reactions may be missing before `reactionsFrom`.
 */
export function toMessages(entries: readonly Entry[], reactionsFrom = ''): Message[] {
  const edits = new Map<string, Entry>();
  /** The users who have reacted, by message id and emoji. */
  const reactions = new Map<string, Map<string, Set<string>>>();
  for (const entry of entries) {
    const { sender, text, properties } = entry;
    const edited = properties[EDITS];
    const target = properties[REACTS_TO];
    if (edited) {
      edits.set(edited, entry);
    } else if (target && sender && text && !isVisible(entry)) {
      const usersByEmoji = reactions.get(target) ?? new Map<string, Set<string>>();
      const users = usersByEmoji.get(text) ?? new Set();
      if (REACTS_OFF in properties) users.delete(sender);
      else users.add(sender);
      usersByEmoji.set(text, users);
      reactions.set(target, usersByEmoji);
    }
  }
  return entries.filter(isVisible).map((entry) => {
    const { id, sender, time, properties } = entry;
    const version = edits.get(id) ?? entry;
    const { text, base64 } = version;
    const { mentions = [] } = version.mentions?.length ? version : entry;
    return {
      id,
      key: properties[KEY],
      sender,
      time,
      text,
      base64,
      // An edit removes all mentions with an empty name.
      mentions: mentions.filter(Boolean),
      edited: edits.has(id),
      replyTo: properties[REPLIES_TO],
      reactions: [...(reactions.get(id) ?? [])]
        .filter(([, users]) => users.size > 0)
        .map(([emoji, users]) => ({ emoji, users: [...users].sort() })),
      moreReactions: id < reactionsFrom,
      properties: ownProperties(properties),
    };
  });
}

export function toEvents(entries: readonly Entry[]): ChatEvent[] {
  return entries.flatMap(({ id, sender, time, text, base64, properties }) => {
    const type = properties[EVENT_TYPE];
    if (!type || !(QUIET in properties)) return [];
    const target = properties[EVENT_TARGET];
    return { id, key: properties[KEY], sender, time, text, base64, type, target };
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
  if (id === undefined) return [];
  return entries.filter((entry) => entry.id === id || entry.properties[EDITS] === id);
}
