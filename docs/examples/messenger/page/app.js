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
import { showLogin } from './login.js';
import { explain, showStatus } from './problems.js';
import { ask, me, store, switchUser } from './service.js';

// Without HTTPS, browsers have no service workers.
navigator.serviceWorker?.register('/offline.js');

async function getToken(client) {
  const access = await ask('POST', '/api/token', { client });
  if (access.user !== me) switchUser(access.user);
  return access.token;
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

  followBlocks(client);
  showOpenChat();
  addEventListener('hashchange', showOpenChat);
  addEventListener('logout', () => visit.abort());
  // A block also ends the watch of the members, so the whole chat opens again.
  client.chats.subscribe(() => mayWrite(client, openTopic()) !== couldWrite && showOpenChat());
  showStatus(client, $('#status'));
  document.addEventListener('visibilitychange', () => document.hidden || client.reconnect());
  openList(client);
  openAccount(client);
  reportReading(client);
  // The second tick. A message that is read at once needs only the read marker.
  client.chats.subscribe(() => setTimeout(() => client.chats.get().forEach(({ topic, unread }) => unread && client.chat(topic).markDelivered()), 500));

  // A retry repeats the key, and so gets the same group.
  let key = Math.random();
  on('#begin', 'submit', 'The chat is not created', async ({ target }) => {
    location.hash = `chat/${(await ask('POST', '/api/chats', { name: target.elements.name.value, key })).id}`;
    key = Math.random();
    target.reset();
  });
}

/** The second click of a double click would undo the first, or hit the dialog that the first has opened. */
function ignoreSecondClick(event) {
  if (event.detail < 2 || !event.target.closest('button, dialog')) return;
  event.preventDefault();
  event.stopPropagation();
}

addEventListener('click', ignoreSecondClick, { capture: true });
$('#problem button').addEventListener('click', () => ($('#problem').hidden = true));
for (const dialog of document.querySelectorAll('dialog')) dialog.addEventListener('click', ({ target }) => target === dialog && dialog.close());
if (me) start().catch((error) => complain(`Not started: ${explain(error)}`));
else showLogin();
