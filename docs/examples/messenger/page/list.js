// The chat list, with its pinned and archived chats.

import { isHidden, isIgnored, textOf } from './blocks.js';
import { $, avatar, isToday, make, shortDayOf, showList, timeOf } from './dom.js';
import { isGroup, learnNames, me, nameOf, recall } from './service.js';

export const rowOf = (client, topic) => client.chats.get().find((row) => row.topic === topic);

/** It is false after a block, or if a moderator has silenced the user. */
export const mayWrite = (client, topic) => rowOf(client, topic)?.mayPublish !== false;

/** Reads the `private` or the `data` of a row, which the broker treats as plain text. */
export function fieldsOf(text) {
  try {
    return { ...JSON.parse(text) };
  } catch {
    return {};
  }
}

/** Switches `pinned` or `archived` on all of the user's devices. The other fields stay as the other devices have set them. */
export function toggle(client, topic, name) {
  client.chat(topic).setPrivateField(name, fieldsOf(rowOf(client, topic)?.private)[name] ? null : true);
}

export function openList(client) {
  let showsArchive = false;
  // The row of blocks.js is no chat. A deleted one-to-one chat returns with its next message.
  const chatsOf = () => client.chats.get().filter((row) => row.topic.startsWith('chat/') && (row.newest || !fieldsOf(row.private).deleted));

  function show() {
    const [chats, outbox] = [chatsOf(), client.outbox.get()];
    // A chat that the user has left stays while it has an unsent text.
    const left = [...new Set(outbox.map((item) => item.topic))].filter((topic) => !chats.some((chat) => chat.topic === topic));
    const rows = [...left.map((topic) => ({ topic })), ...chats].map((chat) => describe(chat, outbox));
    const archived = rows.filter((row) => row.isArchived);
    showsArchive &&= archived.length > 0;
    // The sort is stable, so the latest activity stays first within each part.
    const shown = rows.filter((row) => row.isArchived === showsArchive).sort((one, other) => other.isPinned - one.isPinned);
    showList($('#chats'), shown, drawRow);
    $('#archive').hidden = archived.length === 0;
    $('#archive').textContent = showsArchive ? 'Back to the chats' : `Archived (${archived.length})`;
    const unread = rows.filter((row) => row.mentions || (row.count && !row.isMuted));
    const elsewhere = unread.filter((row) => row.isArchived !== showsArchive).length;
    if (elsewhere) $('#archive').append(' ', make('span', { className: 'unread' }, `${elsewhere} unread`));
    document.title = unread.length ? `(${unread.length}) Messenger` : 'Messenger';
  }

  async function showWithNames() {
    show();
    if (await learnNames(chatsOf().map((chat) => chat.topic))) dispatchEvent(new Event('names'));
  }

  for (const state of [client.chats, client.outbox, client.status]) state.subscribe(showWithNames);
  for (const type of ['names', 'blocks', 'hashchange', 'storage']) addEventListener(type, show);
  $('#archive').addEventListener('click', () => {
    showsArchive = !showsArchive;
    show();
  });
}

function describe(chat, outbox) {
  const { topic, newest, unread, mentionedBy, more, mutedUntil } = chat;
  const { pinned, archived } = fieldsOf(chat.private);
  const isOpen = location.hash === `#${topic}`;
  const hasFailed = outbox.some((item) => item.topic === topic && item.error);
  const draft = !isOpen && recall(`draft/${topic}`)?.text;
  const preview = hasFailed ? 'A message is not sent' : draft ? `Draft: ${draft}` : previewOf(chat);
  return {
    key: topic,
    name: nameOf(topic),
    preview: preview.slice(0, 200),
    time: newest && (isToday(newest.time) ? timeOf(newest.time) : shortDayOf(newest.time)),
    count: unread > 0 && `${unread}${more ? '+' : ''}`,
    mentions: mentionedBy?.some((sender) => !isIgnored(sender)),
    isOpen,
    hasFailed,
    isMuted: mutedUntil > Date.now(),
    isPinned: Boolean(pinned),
    isArchived: Boolean(archived),
  };
}

function previewOf({ topic, newest }) {
  if (!newest) return '';
  if (isHidden(topic, newest.sender)) return textOf(topic, newest);
  const author = newest.sender === me ? 'You: ' : newest.sender && isGroup(topic) ? `${newest.sender}: ` : '';
  return author + (newest.text ?? '…');
}

function drawRow({ key, name, preview, time, count, mentions, isOpen, hasFailed, isMuted, isPinned }) {
  const link = make('a', { href: `#${key}`, className: isMuted ? 'muted' : '', ariaLabel: name, ariaCurrent: isOpen ? 'page' : null });
  link.ariaDescription = [count && `${count} unread`, mentions && 'mentions you', isPinned && 'pinned', isMuted && 'muted', preview].filter(Boolean).join(', ');
  link.append(avatar(name), make('b', {}, name), make('time', {}, isPinned && '📌 ', isMuted && '🔕 ', time), make('small', { className: hasFailed ? 'problem' : '' }, preview));
  if (count) link.append(make('span', { className: mentions ? 'unread mention' : 'unread' }, mentions && '@ ', count));
  return make('li', {}, link);
}
