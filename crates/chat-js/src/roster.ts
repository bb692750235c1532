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

interface Known {
  joined?: string;
  read?: string;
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
    return sorted.map(([user, { joined, read, online, typingUntil = 0 }]) => ({
      user,
      joined,
      read,
      online,
      typing: typingUntil > now,
    }));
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
    for (const [user, { joined, read }] of this.#members) this.#members.set(user, { joined, read });
  }
}

const toKnown = ({ joined, read, online }: WatchedMember): Known => ({
  joined,
  read: read ?? undefined,
  online: online ?? undefined,
});
