// The messages of the open chat: it keeps the reader's place, loads older messages, and marks as read what has been on the screen.

import { drawLine, linesOf } from './bubbles.js';
import { $, complain, follow, showList } from './dom.js';
import { me } from './service.js';

/** The distances from the edges of the conversation, in pixels, at which it follows new messages, and loads older ones. */
const NEAR_END = 40;
const NEAR_TOP = 300;
/** A chat opens at its first unread message if that is among so many. */
const SEEK_MAX = 200;

export function openConversation(client, chat, composer, signal) {
  const [log, list] = [$('#log'), $('#messages')];
  const row = client.chats.get().find(({ topic }) => topic === chat.topic);
  /** The marker from before this visit, if messages follow it. */
  const marker = row?.unread > 0 ? row.read : undefined;
  /** Whether the conversation has found its starting place. Until then, nothing counts as read. */
  let isPlaced = false;
  let isAtEnd = true;
  let unsent = chat.outbox.get().length;

  const shown = () => [...list.querySelectorAll('[data-id]')];
  const canLoad = () => client.status.get().state === 'online' && chat.status.get().hasOlder && !chat.status.get().isLoading && !chat.status.get().error;
  // The status reports a failure.
  const loadOlder = () => chat.loadOlder().catch(() => {});

  function show() {
    const [messages, { isMember, isLoading, hasOlder, error }] = [chat.messages.get(), chat.status.get()];
    const { top } = log.getBoundingClientRect();
    const places = shown().map((line) => [line.dataset.id, line.getBoundingClientRect().top]).filter(([, y]) => y >= top);
    showList(list, linesOf(chat, marker && messages.find(({ id, sender }) => id > marker && sender !== me)?.id), drawLine);
    const isOnline = client.status.get().state === 'online';
    const edge = isLoading ? 'Loading…' : hasOlder && !isOnline ? 'Earlier messages need a connection.' : !hasOlder && !messages.length ? 'No messages yet.' : '';
    $('#edge').textContent = isMember ? (error?.message ?? edge) : isOnline ? 'You are not in this chat.' : '';

    const hasWritten = chat.outbox.get().length > unsent && chat.outbox.get().at(-1).kind === 'message';
    unsent = chat.outbox.get().length;
    if (!isPlaced) {
      log.scrollTop = $('#new') ? log.scrollTop + $('#new').getBoundingClientRect().top - top - 60 : log.scrollHeight;
      const lacksFirstUnread = messages[0]?.id > marker && messages.length < SEEK_MAX && canLoad();
      if (lacksFirstUnread) loadOlder();
      isPlaced = !lacksFirstUnread && !isLoading && client.status.get().state !== 'connecting';
    } else if (hasWritten || (isAtEnd && !document.hidden)) {
      log.scrollTop = log.scrollHeight;
    } else {
      const lines = new Map(shown().map((line) => [line.dataset.id, line]));
      const [id, y] = places.find(([id]) => lines.has(id)) ?? [];
      if (id) log.scrollTop += lines.get(id).getBoundingClientRect().top - y;
    }
    look();
  }

  /** Reacts to what is on the screen. */
  function look() {
    isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < NEAR_END;
    $('#to-end').hidden = isAtEnd;
    if (!isPlaced || document.hidden) return;
    const { bottom } = log.getBoundingClientRect();
    const last = shown().findLast((line) => line.getBoundingClientRect().top + 20 < bottom);
    if (last) chat.markRead(last.dataset.id);
    if (log.scrollTop < NEAR_TOP && canLoad()) loadOlder();
  }

  async function act(action, id, emoji = action) {
    const message = chat.messages.get().find((one) => one.id === id);
    if (!message || !action) return;
    if (action === 'reply' || action === 'edit') return composer[action](message);
    const hasReacted = message.reactions.some((one) => one.emoji === emoji && one.users.includes(me));
    await (action === 'delete' ? chat.delete(id) : chat.react(id, emoji, !hasReacted)).catch((error) => complain(`Not sent: ${error.message}`));
  }

  function takeClick({ target }) {
    const { key, id } = target.closest('li')?.dataset ?? {};
    if (target.name === 'react') act('react', id, target.value);
    if (target.name === 'retry') client.retry(key);
    if (target.name === 'discard') client.discard(key);
    if (target.name === 'revise') composer.revise(chat.outbox.get().find((item) => item.key === key));
    if (target.name !== 'more') return;
    const menu = $('#actions');
    for (const button of menu.querySelectorAll('[data-own]')) button.hidden = !target.closest('.mine');
    menu.returnValue = '';
    menu.addEventListener('close', () => act(menu.returnValue, id), { once: true, signal });
    menu.showModal();
  }

  /** The arrow keys move between messages, so that Tab need not visit each. */
  function takeKey(event) {
    const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
    if (!step) return;
    event.preventDefault();
    const buttons = [...list.querySelectorAll('.more')];
    const at = buttons.indexOf(event.target);
    (at < 0 ? buttons.at(-1) : buttons[at + step])?.focus();
  }

  // The field grows with its text, and a phone's keyboard takes space.
  const resizes = new ResizeObserver(() => isPlaced && isAtEnd && (log.scrollTop = log.scrollHeight));
  resizes.observe(log);
  signal.addEventListener('abort', () => {
    resizes.disconnect();
    $('#actions').close();
  });
  list.replaceChildren();
  follow([chat.messages, chat.outbox, chat.members, chat.status, client.status], show, signal);
  log.addEventListener('scroll', look, { signal });
  log.addEventListener('click', takeClick, { signal });
  log.addEventListener('keydown', takeKey, { signal });
  document.addEventListener('visibilitychange', look, { signal });
  $('#to-end').addEventListener('click', () => (log.scrollTop = log.scrollHeight), { signal });
}
