// The JSON of the requests to the broker, as in `schemas/`, and the user properties of a chat.

export const KEY = 'magpie-key';
export const QUIET = 'magpie-quiet';
export const EDITS = 'magpie-edits';
export const DELETES = 'magpie-deletes';
export const ERASED = 'magpie-erased';
export const ERASED_UPTO = 'magpie-erased-upto';
export const MENTION = 'magpie-mention';
// The broker does not know the following ones. They are conventions between clients.
export const REACTS_TO = 'reacts-to';
export const REACTS_OFF = 'reacts-off';
export const REPLIES_TO = 'replies-to';
export const DRAFT = 'draft';
export const EVENT_TYPE = 'event-type';
export const EVENT_TARGET = 'event-target';

/** The broker ignores further mentions. */
export const MENTIONS_MAX = 50;

export type Properties = Readonly<Record<string, string>>;

export interface HistoryMessage {
  id: string;
  published_ms: number;
  sender: string | null;
  payload?: string;
  payload_base64?: string;
  expiry_s?: number;
  edits?: string;
  deletes?: string;
  user_properties?: [string, string][];
}

export interface PageRequest {
  limit: number;
  before?: string;
  after?: string;
  from?: number;
  amends_upto?: string;
  without_quiet?: boolean;
  without_superseded?: boolean;
  property?: readonly [name: string, value: string];
}

export interface Page {
  messages: HistoryMessage[];
  next: string | null;
  upto: string | null;
  gap: boolean;
  /** The client sets this if the broker has applied `without_quiet` or `property`. */
  isFiltered?: boolean;
  /** The client sets this if the broker has applied `without_superseded`. */
  lacksEdits?: boolean;
}

export interface TimelinePage {
  messages: (HistoryMessage & { topic: string })[];
  next: string | null;
}

export interface Row {
  topic: string;
  joined: string;
  joined_at_ms?: number;
  scope: string;
  latest: string | null;
  read: string;
  cleared?: string;
  unread: number;
  mentions?: number;
  more: boolean;
  newest: HistoryMessage | null;
  newest_edit: HistoryMessage | null;
  muted_until_ms: number | null;
  publish?: boolean;
  data?: string;
  private?: string;
  incomplete?: boolean;
  gap?: boolean;
  upto: string | null;
}

export interface ListPage {
  chats: Row[];
  next: string | null;
  sync: string | null;
  unchanged?: string[];
  reset?: boolean;
  user?: string;
  now_ms?: number;
}

export interface Marks {
  read?: string;
  delivered?: string;
  clear?: string;
  muted_until_ms?: number | null;
  private?: string | null;
  /** Only on the device: one field of `private`, which is sent as a whole text. */
  [field: `private.${string}`]: string | number | boolean | null;
}

export interface WatchedMember {
  user: string;
  joined?: string;
  read: string | null;
  delivered?: string;
  all_history?: boolean;
  online?: boolean | null;
}

export interface WatchAnswer {
  members: WatchedMember[];
  more: boolean;
}

export type MemberNotice = { topic: string; user: string } & (
  | { event: 'member_read'; read: string }
  | { event: 'member_delivered'; delivered: string }
  | ({ event: 'member_joined' } & WatchedMember)
  | { event: 'member_left' }
  | { event: 'presence'; online: boolean | null }
  | { event: 'typing' }
);

export type Notice =
  | MemberNotice
  | { topic: string; event: 'read'; read: string }
  | { topic: string; event: 'muted' | 'updated' | 'joined' | 'left' | 'stale' };

/** A message of any kind, from a page or live. */
export interface Entry {
  readonly id: string;
  readonly time: number;
  readonly sender: string | undefined;
  readonly text: string | undefined;
  /** The payload if it is not UTF-8. */
  readonly base64?: string;
  readonly mentions?: readonly string[];
  readonly properties: Properties;
  /** By the broker's clock, in Unix milliseconds. */
  readonly expires: number | undefined;
}

/** A part of a chat's history, oldest first. */
export interface Part {
  readonly entries: Entry[];
  readonly next: string | null;
  /** For a forward page: nothing is missing up to this id. */
  readonly cursor: string;
}

export function toEntry(message: HistoryMessage): Entry {
  const pairs = message.user_properties ?? [];
  // The first of repeated properties counts. A message that is too large for a page has none, but
  // still has `edits` or `deletes`.
  const properties = Object.fromEntries([...pairs].reverse());
  if (message.edits) properties[EDITS] = message.edits;
  if (message.deletes) properties[DELETES] = message.deletes;
  return {
    id: message.id,
    time: message.published_ms,
    sender: message.sender ?? undefined,
    text: message.payload,
    base64: message.payload_base64,
    mentions: pairs
      .filter(([name]) => name === MENTION)
      .map(([, value]) => value)
      .slice(0, MENTIONS_MAX),
    properties,
    expires:
      message.expiry_s === undefined ? undefined : message.published_ms + message.expiry_s * 1000,
  };
}

/** False if the payload was too large for a list or a page. */
export const hasPayload = ({ text, base64 }: Entry): boolean => (text ?? base64) !== undefined;

/** The higher of two ids of one chat. The empty string precedes every id. */
export const later = (a: string, b: string | null | undefined): string => (b && b > a ? b : a);
