// Logs the user in, connects the library, and opens the chat that the address names: #chat/42.

import { connect } from '@magpiemq/chat';
import { openAccount } from './account.js';
import { reportReading } from './badge.js';
import { followBlocks } from './blocks.js';
import { openComposer } from './composer.js';
import { openConversation } from './conversation.js';
import { openDetails } from './details.js';
import { $, complain, on } from './dom.js';
import { mayWrite, openList } from './list.js';
import { ask, me, store, switchUser } from './service.js';

// Without HTTPS, browsers have no service workers.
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

async function start() {
  $('#me').textContent = me;
  const connecting = connect({ urls: $('meta[name=brokers]').content.split(','), user: me, getToken, store });
  // If the page appeared any earlier, its buttons would have no handlers, and a form would reload it.
  const client = await connecting.finally(() => ($('#app').hidden = false));
  /** Aborted when another chat is opened, which ends all subscriptions and handlers of the previous one. */
  let visit = new AbortController();
  const openTopic = () => /^#(chat\/[\w:-]+)$/.exec(location.hash)?.[1];
  let couldWrite;

  function showOpenChat() {
    visit.abort();
    visit = new AbortController();
    const topic = openTopic();
    couldWrite = mayWrite(client, topic);
    $('#app').classList.toggle('open', Boolean(topic));
    $('#write').hidden = !couldWrite;
    $('#read-only').hidden = couldWrite;
    if (!topic) return;
    const chat = client.chat(topic);
    openDetails(client, chat, visit.signal);
    openConversation(client, chat, openComposer(client, chat, visit.signal), visit.signal);
  }

  showOpenChat();
  addEventListener('hashchange', showOpenChat);
  addEventListener('logout', () => visit.abort());
  // A block also ends the watch of the members, so the whole chat opens again.
  client.chats.subscribe(() => mayWrite(client, openTopic()) !== couldWrite && showOpenChat());
  client.status.subscribe(showStatus);
  document.addEventListener('visibilitychange', () => document.hidden || client.reconnect());
  openList(client);
  openAccount(client);
  followBlocks(client);
  reportReading(client);

  on('#begin', 'submit', 'The chat is not created', async ({ target }) => {
    location.hash = `chat/${(await ask('POST', '/api/chats', { name: target.elements.name.value })).id}`;
    target.reset();
  });
}

$('#problem button').addEventListener('click', () => ($('#problem').hidden = true));
for (const dialog of document.querySelectorAll('dialog')) dialog.addEventListener('click', ({ target }) => target === dialog && dialog.close());
if (me) start().catch((error) => complain(error.message));
else showLogin();
