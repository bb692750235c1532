// Turns the library's snapshots into the lines of a conversation.

import { deliveredTo, readBy, unreadBy } from '@magpiemq/chat';
import { isHidden, textOf } from './blocks.js';
import { dayOf, isToday, make, timeOf, tinted } from './dom.js';
import { explain } from './problems.js';
import { isGroup, me } from './service.js';

/** A message that follows its sender's previous one within this time joins it. */
const RUN_MS = 5 * 60_000;
const FAILED = { message: 'Not sent', edit: 'Not edited', delete: 'Not deleted', reaction: 'Reaction not sent' };
const CLOSED = 'you cannot write in this chat';
const REFUSED = { message: CLOSED, reaction: CLOSED, edit: 'this message can no longer be edited', delete: 'this message can no longer be deleted' };

/** `items` are messages and outbox entries, `byId` has the quoted messages, and `firstUnread` is the id that gets the divider. */
export function linesOf(chat, items, byId, firstUnread) {
  const others = chat.members.get().filter((member) => member.user !== me);
  const lines = [];
  let previous;
  for (const item of items) {
    const { id, time, edited, kind, error } = item;
    const isBlocked = isHidden(chat.topic, item.sender);
    const sender = id ? (item.sender ?? 'System') : me;
    const before = lines.length;
    if (!previous || (dayOf(time) !== dayOf(previous.time) && time > previous.time)) lines.push({ key: `day-${time}`, divider: isToday(time) ? 'Today' : dayOf(time) });
    if (id && id === firstUnread) lines.push({ key: 'new', divider: 'New messages' });
    const isFirst = lines.length > before || previous.sender !== sender || time - previous.time > RUN_MS;
    const isMine = id ? item.sender === me : true;
    const target = id ? item.replyTo : item.target;
    const original = byId.get(target);
    lines.push({
      key: id ?? item.key,
      id,
      isFirst,
      isMine,
      sender: isFirst && !isMine && isGroup(chat.topic) && sender,
      quote: target && (original ? `${original.sender}: ${textOf(chat.topic, original)?.slice(0, 200)}` : original === null ? 'The message is not available' : 'An earlier message'),
      quoted: original?.id,
      mentionsMe: !isBlocked && item.mentions?.includes(me),
      isBlocked,
      text: textOf(chat.topic, item),
      time,
      edited,
      reactions: reactionsOf(chat.topic, item),
      readers: id && isMine && readBy(others, item).map((member) => member.user),
      isDelivered: id && isMine && deliveredTo(others, item).length > 0,
      // A member who joined after the message does not count.
      waiting: id && isMine && isGroup(chat.topic) && unreadBy(others, item).length,
      problem: error && `${FAILED[kind]}: ${explain(error, REFUSED[kind])}`,
      isText: kind === 'message' || kind === 'edit',
    });
    previous = { sender, time };
  }
  return lines;
}

/** A reaction may be any text, so those of blocked users are left out too. */
function reactionsOf(topic, { reactions = [], moreReactions }) {
  const shown = reactions.map(({ emoji, users }) => ({ emoji, users: users.filter((user) => !isHidden(topic, user)), more: moreReactions }));
  return shown.filter(({ users }) => users.length > 0);
}

export function drawLine({ key, divider, id, isFirst, isMine, isBlocked, sender, quote, quoted, mentionsMe, text, time, edited, reactions, readers, isDelivered, waiting, problem, isText }) {
  if (divider) return make('li', { className: 'divider', id: key === 'new' ? key : '' }, divider);
  const button = (name, label, properties) => make('button', { name, ...properties }, label);
  const reaction = ({ emoji, users, more }) =>
    button('react', `${emoji.slice(0, 16)} ${users.length}${more ? '+' : ''}`, { value: emoji, title: users.join(', '), ariaPressed: users.includes(me), tabIndex: -1 });
  const unreadCount = waiting > 0 && make('span', { className: 'waiting' }, `${waiting} unread`);
  const bubble = make(
    'div',
    { className: 'bubble' },
    sender && tinted(make('span', { className: 'sender' }, sender), sender),
    quote && make('blockquote', {}, quote),
    make('span', { className: 'text' }, ...withLinks(text ?? '(This message cannot be shown.)')),
    !problem && make('span', { className: 'about' }, edited && 'edited ', id ? timeOf(time) : 'sending…', readers && ' ', readers && receipt(readers, isDelivered), unreadCount),
    reactions.length > 0 && make('div', { className: 'reactions' }, ...reactions.map(reaction)),
    problem && make('p', { className: 'problem' }, problem),
    problem && make('div', { className: 'choices' }, button('retry', 'Retry'), isText && button('revise', 'Change'), button('discard', 'Discard')),
  );
  const className = ['message', isFirst && 'first', isMine && 'mine', isBlocked && 'blocked', mentionsMe && 'mentions-me', problem && 'failed'].filter(Boolean).join(' ');
  const line = make('li', { className }, bubble, id && button('more', '⋯', { className: 'more', ariaLabel: 'Actions', tabIndex: -1 }));
  if (id) line.dataset.id = id;
  if (quoted) line.querySelector('blockquote').dataset.quoted = quoted;
  return line;
}

function receipt(readers, isDelivered) {
  const title = readers.length ? `Read by ${readers.length > 5 ? `${readers.length} members` : readers.join(', ')}` : isDelivered ? 'Delivered' : 'Sent';
  return make('span', { className: readers.length ? 'receipt read' : 'receipt', role: 'img', title, ariaLabel: title }, isDelivered ? '✓✓' : '✓');
}

function withLinks(text) {
  const parts = text.split(/(https?:\/\/[^\s<>"]*[^\s<>".,;:!?)])/);
  return parts.map((part, index) => (index % 2 ? make('a', { href: part, target: '_blank', rel: 'noreferrer' }, part) : part));
}
