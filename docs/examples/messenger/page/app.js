// Logs the user in, connects the library, and shows the chat list. The address names the open chat: #chat/42.

import { connect, indexedDbStore, memoryStore } from '@magpiemq/chat';
import { openComposer } from './composer.js';
import { openConversation } from './conversation.js';
import { openDetails } from './details.js';
import { $, avatar, complain, isToday, make, on, shortDayOf, showList, timeOf } from './dom.js';
import { ask, isGroup, learnNames, me, nameOf, recall, switchUser } from './service.js';

// Without HTTPS, browsers have no Web Locks and no service workers.
const store = navigator.locks ? indexedDbStore() : memoryStore();
navigator.serviceWorker?.register('/offline.js');

function showLogin() {
  $('#login').hidden = false;
  $('#login [name=name]').focus();
  $('#login').addEventListener('submit', (event) => {
    event.preventDefault();
    ask('POST', event.submitter.value, Object.fromEntries(new FormData(event.target))).then(
      ({ user }) => switchUser(user),
      (error) => ($('#login .problem').textContent = error.message),
    );
  });
}

async function getToken(client) {
  const access = await ask('POST', '/api/token', { client });
  if (access.user !== me) switchUser(access.user);
  return access.token;
}

function showStatus({ state, error }) {
  const isBroken = state === 'offline' && !['offline', 'token'].includes(error.code);
  $('#status').textContent = state === 'offline' ? `You are offline. What you write is sent later.${isBroken ? ` (${error.message})` : ''}` : (error?.message ?? '');
}

function showChats(client) {
  const [chats, outbox] = [client.chats.get(), client.outbox.get()];
  // A chat that the user has left stays while it has an unsent text.
  const left = [...new Set(outbox.map((item) => item.topic))].filter((topic) => !chats.some((chat) => chat.topic === topic));
  const rows = [...left.map((topic) => ({ topic })), ...chats].map(({ topic, newest, unread, mentions, more, mutedUntil }) => {
    const isOpen = location.hash === `#${topic}`;
    const hasFailed = outbox.some((item) => item.topic === topic && item.error);
    const draft = !isOpen && recall(`draft/${topic}`)?.text;
    const author = newest?.sender === me ? 'You: ' : newest?.sender && isGroup(topic) ? `${newest.sender}: ` : '';
    const preview = hasFailed ? 'A message is not sent' : draft ? `Draft: ${draft}` : newest ? author + (newest.text ?? '…') : '';
    const time = newest && (isToday(newest.time) ? timeOf(newest.time) : shortDayOf(newest.time));
    const count = unread > 0 && `${unread}${more ? '+' : ''}`;
    return { key: topic, name: nameOf(topic), preview: preview.slice(0, 200), time, count, mentions, isOpen, hasFailed, isMuted: mutedUntil > Date.now() };
  });
  showList($('#chats'), rows, drawRow);
  const unread = rows.filter((row) => row.mentions || (row.count && !row.isMuted)).length;
  document.title = unread ? `(${unread}) Messenger` : 'Messenger';
}

function drawRow({ key, name, preview, time, count, mentions, isOpen, hasFailed, isMuted }) {
  const link = make('a', { href: `#${key}`, className: isMuted ? 'muted' : '', ariaLabel: name, ariaCurrent: isOpen ? 'page' : null });
  link.ariaDescription = [count && `${count} unread`, mentions && 'mentions you', isMuted && 'muted', preview].filter(Boolean).join(', ');
  link.append(avatar(name), make('b', {}, name), make('time', {}, isMuted && '🔕 ', time), make('small', { className: hasFailed ? 'problem' : '' }, preview));
  if (count) link.append(make('span', { className: mentions ? 'unread mention' : 'unread' }, mentions && '@ ', count));
  return make('li', {}, link);
}

async function start() {
  $('#me').textContent = me;
  $('#app').hidden = false;
  const client = await connect({ urls: $('meta[name=brokers]').content.split(','), user: me, getToken, store });
  /** Aborted when another chat is opened, which ends all subscriptions and handlers of the previous one. */
  let visit = new AbortController();

  function showOpenChat() {
    visit.abort();
    visit = new AbortController();
    const topic = /^#(chat\/[\w:-]+)$/.exec(location.hash)?.[1];
    $('#app').classList.toggle('open', Boolean(topic));
    showChats(client);
    if (!topic) return;
    const chat = client.chat(topic);
    openDetails(client, chat, visit.signal);
    openConversation(client, chat, openComposer(client, chat, visit.signal), visit.signal);
  }

  async function showChatsWithNames() {
    showChats(client);
    if (await learnNames(client.chats.get().map((chat) => chat.topic))) dispatchEvent(new Event('names'));
  }

  async function logOut() {
    await ask('POST', '/api/logout', {});
    visit.abort();
    await store.clear();
    localStorage.clear();
    history.replaceState(null, '', '/');
    switchUser(undefined);
  }

  client.status.subscribe(showStatus);
  for (const state of [client.chats, client.outbox, client.status]) state.subscribe(showChatsWithNames);
  addEventListener('names', () => showChats(client));
  addEventListener('hashchange', showOpenChat);
  document.addEventListener('visibilitychange', () => document.hidden || client.reconnect());
  showOpenChat();

  on('#begin', 'submit', 'The chat is not created', async ({ target }) => {
    location.hash = `chat/${(await ask('POST', '/api/chats', { name: target.elements.name.value })).id}`;
    target.reset();
  });
  on('#logout', 'click', 'You are still logged in', async () => ((await client.countUnsent()) > 0 ? $('#unsent').showModal() : logOut()));
  on('#logout-anyway', 'click', 'You are still logged in', () => {
    $('#unsent').close();
    return logOut();
  });
}

$('#problem button').addEventListener('click', () => ($('#problem').hidden = true));
for (const dialog of document.querySelectorAll('dialog')) dialog.addEventListener('click', ({ target }) => target === dialog && dialog.close());
if (me) start().catch((error) => complain(error.message));
else showLogin();
