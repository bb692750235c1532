// The messages of the open chat: it keeps the reader's place, loads more at both ends, and marks as read what has been on the screen.

import { areBlocksKnown, isBlocked, setBlocked } from './blocks.js';
import { drawLine, linesOf } from './bubbles.js';
import { $, attempt, complain, follow, isConfirmed, showList } from './dom.js';
import { openHistory } from './history.js';
import { mayWrite } from './list.js';
import { explain } from './problems.js';
import { openReport } from './report.js';
import { isGroup, me } from './service.js';

/** The distances from the edges of the conversation, in pixels, at which it follows new messages, and loads more. */
const NEAR_END = 40;
const NEAR_EDGE = 300;

export function openConversation(client, chat, composer, signal) {
  const [log, list] = [$('#log'), $('#messages')];
  const history = openHistory(client, chat, showSoon, signal);
  /** The source of the shown messages: the chat, or a window. */
  let view = chat;
  /** The place to scroll to: 'unread', 'end' or a message id. Until it is reached, nothing counts as read. */
  let goal = 'unread';
  /** The divider follows this id. */
  let marker;
  let isAtEnd = false;
  let frame;

  const shown = () => [...list.querySelectorAll('[data-id]')];
  const lineOf = (id) => shown().find((line) => line.dataset.id === id);
  const topOf = (line) => line.getBoundingClientRect().top - log.getBoundingClientRect().top;
  const lastOnScreen = () => shown().findLast((line) => topOf(line) + 20 < log.clientHeight);
  const isOnline = () => client.status.get().state === 'online';
  const unreadAfter = () => client.chats.get().find(({ topic, unread }) => topic === chat.topic && unread > 0)?.read;

  /** A hidden page has no frames, so it keeps its place. */
  function showSoon() {
    frame ??= requestAnimationFrame(show);
  }

  function goTo(place) {
    goal = place;
    if (!lineOf(place)) history.closeWindow();
    showSoon();
  }

  function show() {
    frame = undefined;
    const all = shown().map((line) => ({ id: line.dataset.id, y: topOf(line) }));
    const places = all.slice(all.findIndex(({ y }) => y >= 0));
    if (!places.length) goal ??= 'unread';
    if (goal === 'unread') marker = unreadAfter();
    const next = goal === 'end' ? chat : goal === 'unread' ? history.viewOf(marker, goal) : history.viewOf(goal ?? places[0].id);
    view = next ?? chat;
    if ((!next && isOnline() && !history.error()) || (isGroup(chat.topic) && !areBlocksKnown())) {
      $('#edge').textContent = 'Loading…';
      return;
    }
    draw();
    if (goal && (next || !places.length)) {
      seek();
      if (next && !chat.status.get().isLoading && client.status.get().state !== 'connecting') goal = undefined;
    } else {
      keepPlace(places);
    }
    look();
  }

  function draw() {
    const messages = view.messages.get();
    const { isLoading, hasOlder, hasNewer } = view.status.get();
    const { isMember, error = history.error() } = chat.status.get();
    const unsent = hasNewer ? [] : chat.outbox.get().filter((item) => item.kind === 'message' || item.error);
    const firstUnread = hasOlder && messages[0]?.id > marker ? undefined : messages.find(({ id, sender }) => id > marker && sender !== me);
    showList(list, linesOf(chat, [...messages, ...unsent], history.withQuotes(messages, unsent), firstUnread?.id), drawLine);
    const edge = isLoading ? 'Loading…' : hasOlder && !isOnline() ? 'Earlier messages need a connection.' : !hasOlder && !messages.length ? 'No messages yet.' : '';
    // The broker refuses the watch of a one-to-one chat that is closed, which the page says elsewhere.
    const isExpected = error?.code === 'not_authorized' && !isGroup(chat.topic);
    $('#edge').textContent = isMember ? (error && !isExpected ? `Not up to date: ${explain(error)}` : edge) : isOnline() ? 'You are not in this chat.' : '';
  }

  function seek() {
    // If the goal was deleted, the next message takes its place.
    const id = goal === 'unread' ? marker : goal;
    const line = goal !== 'end' && ((goal === 'unread' && $('#new')) || shown().find((one) => one.dataset.id >= id));
    log.scrollTop = line ? log.scrollTop + topOf(line) - 60 : log.scrollHeight;
    lineOf(goal)?.animate({ background: ['var(--mine)', 'transparent'] }, 2000);
  }

  /** At the end, the conversation follows new messages, unless that would scroll past one. */
  function keepPlace(places) {
    if (isAtEnd) {
      const added = shown().filter((line) => line.dataset.id > places.at(-1).id);
      log.scrollTop = log.scrollHeight;
      if (added.length < 2 || topOf(added[0]) >= 0) return;
      marker = unreadAfter();
      draw();
    }
    const place = places.find(({ id }) => lineOf(id));
    if (place) log.scrollTop += topOf(lineOf(place.id)) - place.y;
    else goTo('unread');
  }

  /** Reacts to what is on the screen. */
  function look() {
    const { hasOlder, hasNewer, isLoading, error } = view.status.get();
    const below = log.scrollHeight - log.scrollTop - log.clientHeight;
    isAtEnd = below < NEAR_END && !hasNewer && !goal;
    $('#to-end').hidden = below < NEAR_END && !hasNewer;
    if (goal || document.hidden) return;
    const last = lastOnScreen();
    if (last) chat.markRead(last.dataset.id);
    if (!isOnline() || isLoading || error) return;
    // The status reports a failure.
    if (hasOlder && log.scrollTop < NEAR_EDGE) view.loadOlder().catch(() => {});
    else if (hasNewer && below < NEAR_EDGE) view.loadNewer().catch(() => {});
  }

  function jump(id) {
    if (isOnline() || lineOf(id)) goTo(id);
    else complain('Earlier messages need a connection.');
  }

  async function act(action, id, emoji = action) {
    const message = view.messages.get().find((one) => one.id === id);
    if (!message || !action) return;
    if (action === 'jump') return jump(message.replyTo);
    if (action === 'reply' || action === 'edit') return composer[action](message);
    if (action === 'report') return openReport(chat.topic, id);
    if (action === 'block') return attempt('Not blocked', () => setBlocked(message.sender, true));
    if (action === 'delete' && !(await isConfirmed('This deletes the message for all members, and cannot be undone.', 'Delete it'))) return;
    const hasReacted = message.reactions.some((one) => one.emoji === emoji && one.users.includes(me));
    await attempt('Not sent', () => (action === 'delete' ? chat.delete(id) : chat.react(id, emoji, !hasReacted)));
  }

  async function discard(key) {
    if (await isConfirmed('This deletes what you have written, and cannot be undone.', 'Discard it')) client.discard(key);
  }

  function takeClick({ target }) {
    const { key, id } = target.closest('li')?.dataset ?? {};
    if (target.name === 'react' && mayWrite(client, chat.topic)) act('react', id, target.value);
    if (target.dataset.quoted) jump(target.dataset.quoted);
    if (target.name === 'retry') client.retry(key);
    if (target.name === 'discard') discard(key);
    if (target.name === 'revise') composer.revise(chat.outbox.get().find((item) => item.key === key));
    if (target.name === 'more') openMenu(target.closest('li'), id);
  }

  /** A member who may not write can still delete their own messages, and report or block others. */
  function openMenu(line, id) {
    const menu = $('#actions');
    const sender = view.messages.get().find((one) => one.id === id)?.sender;
    const facts = {
      own: sender === me,
      foreign: sender !== me,
      blockable: sender && sender !== me && !isBlocked(sender),
      quote: line.querySelector('[data-quoted]'),
      writing: mayWrite(client, chat.topic),
    };
    for (const item of menu.querySelectorAll('[data-needs]')) item.hidden = !item.dataset.needs.split(' ').every((name) => facts[name]);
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
    (at < 0 ? lastOnScreen()?.querySelector('.more') : buttons[at + step])?.focus({ preventScroll: at < 0 });
  }

  // The field grows with its text, and a phone's keyboard takes space.
  const resizes = new ResizeObserver(() => isAtEnd && (log.scrollTop = log.scrollHeight));
  resizes.observe(log);
  signal.addEventListener('abort', () => {
    cancelAnimationFrame(frame);
    resizes.disconnect();
    $('#actions').close();
  });
  list.replaceChildren();
  follow([chat.messages, chat.outbox, chat.members, chat.status, client.status], showSoon, signal);
  log.addEventListener('scroll', look, { signal });
  log.addEventListener('click', takeClick, { signal });
  log.addEventListener('keydown', takeKey, { signal });
  document.addEventListener('visibilitychange', look, { signal });
  $('#to-end').addEventListener('click', () => goTo('end'), { signal });
  addEventListener('blocks', showSoon, { signal });
  addEventListener('sent', () => goTo('end'), { signal });
}
