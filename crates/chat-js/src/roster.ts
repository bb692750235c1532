// The members of a watched chat. There is no I/O and no clock.

import { later, type MemberNotice, type WatchAnswer, type WatchedMember } from './protocol.js';
import type { Message } from './timeline.js';

const TYPING_SHOWN_MS = 5000;
/** A watch names up to 1,000 members. Others appear with their first receipt, up to this total. */
const MEMBERS_MAX = 2000;

export interface Member {
  readonly user: string;
  /** The id at which the membership began. It is undefined if the broker has not named it. */
  readonly joined: string | undefined;
  /** The member has read all messages up to this id. It is undefined before the first marker. */
  readonly read: string | undefined;
  /** A device of the member has received all messages up to this id. It is at least `read`. */
  readonly delivered: string | undefined;
  /** Whether the member may read the messages before `joined`. */
  readonly hasAllHistory: boolean;
  /** Undefined if that is not known, or the broker does not have `cluster.chat_presence`. */
  readonly online: boolean | undefined;
  readonly typing: boolean;
}

/** The other members who had joined before a message, and have not read it. */
export const unreadBy = (
  members: readonly Member[],
  { id, sender }: Pick<Message, 'id' | 'sender'>,
): Member[] =>
  members.filter(({ user, joined = '', read }) => user !== sender && later(joined, read) < id);

const passedBy =
  (marker: 'read' | 'delivered') =>
  (members: readonly Member[], { id, sender }: Pick<Message, 'id' | 'sender'>): Member[] =>
    members.filter(
      ({ user, joined = '', hasAllHistory, [marker]: upto = '' }) =>
        user !== sender && upto >= id && (hasAllHistory || joined < id),
    );

/** The other members who have read a message. One who cannot see it does not count. */
export const readBy = passedBy('read');
/** Likewise, those who have received or read it. */
export const deliveredTo = passedBy('delivered');

interface Known {
  joined?: string;
  read?: string;
  delivered?: string;
  hasAllHistory?: boolean;
  online?: boolean;
  typingUntil?: number;
}

export class Roster {
  /** Whether the chat has members that the watch does not name. */
  more = false;
  #members = new Map<string, Known>();

  /** Returns the members, sorted by name. */
  members(now: number): Member[] {
    const sorted = [...this.#members].sort(([a], [b]) => (a < b ? -1 : 1));
    return sorted.map(
      ([
        user,
        { joined, read, delivered = '', hasAllHistory = false, online, typingUntil = 0 },
      ]) => ({
        user,
        joined,
        read,
        delivered: later(delivered, read) || undefined,
        hasAllHistory,
        online,
        typing: typingUntil > now,
      }),
    );
  }

  /** The next time at which a member stops typing. */
  nextChange(now: number): number {
    const ends = [...this.#members.values()].map(({ typingUntil = 0 }) => typingUntil);
    return Math.min(...ends.filter((end) => end > now));
  }

  takeAnswer({ members, more }: WatchAnswer): void {
    this.#members = new Map(members.map((member) => [member.user, toKnown(member)]));
    this.more = more;
  }

  takeNotice(notice: MemberNotice, now: number): void {
    const known =
      notice.event === 'member_joined' ? toKnown(notice) : this.#members.get(notice.user);
    // If the watch names all members, the notice is a late one of a member who has left.
    if (!known && !this.more) return;
    const member = known ?? {};
    if ('read' in notice && notice.read) member.read = later(notice.read, member.read);
    if (notice.event === 'member_delivered') {
      member.delivered = later(notice.delivered, member.delivered);
    }
    if ('online' in notice) member.online = notice.online ?? undefined;
    if (notice.event === 'typing') member.typingUntil = now + TYPING_SHOWN_MS;
    if (notice.event === 'member_left') this.#members.delete(notice.user);
    else if (this.#members.size < MEMBERS_MAX) this.#members.set(notice.user, member);
  }

  /** A message ends its sender's typing. */
  takeMessage(sender: string): void {
    delete this.#members.get(sender)?.typingUntil;
  }

  /** Takes the end of the watch. The receipts stay valid, but presence and typing do not. */
  takeEnd(): void {
    for (const member of this.#members.values()) {
      member.online = undefined;
      member.typingUntil = undefined;
    }
  }
}

const toKnown = ({
  joined,
  read,
  delivered,
  all_history: hasAllHistory,
  online,
}: WatchedMember): Known => ({
  joined,
  read: read ?? undefined,
  delivered,
  hasAllHistory,
  online: online ?? undefined,
});
