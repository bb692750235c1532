// One user: the devices with their queued messages, the groups, and the chats.

import { ask, one, query as path } from './api.js';
import { linkTo } from './clients.js';
import { make } from './dom.js';
import { memberships } from './groups.js';
import { list } from './list.js';
import { isAdmin } from './login.js';
import { visible } from './unseen.js';
import { ago, bytes, count, moment, some } from './words.js';

/** The end of the year 9999. Clients mute a chat for ever with a larger time. */
const LAST_MS = 253_402_214_400_000;

export function show(main, { id, query, signal }) {
  const devices = list({
    name: 'Devices',
    query,
    signal,
    columns: [
      { title: 'Client id', cell: (device) => linkTo(device.client) },
      { title: 'State', is: 'brief', cell: (device) => (device.connected ? make('span', { class: 'good' }, `on ${device.node}`) : make('span', { class: 'soft' }, 'offline')) },
      { title: 'Address', cell: (device) => device.remote ?? '–' },
      { title: 'Last seen', is: 'brief', cell: (device) => (device.last_seen_ms === null ? '–' : `${ago(device.last_seen_ms)} ago`) },
      { title: 'Subscriptions', is: 'n', cell: (device) => count(device.subscriptions) },
      { title: 'Queued', cell: waiting },
    ],
    empty: 'No device of this user is connected or has a session.',
    load: async (_, after, limit, until) => {
      const { devices: rows, ...page } = await ask(path(`${one('users', id)}/devices`, { after, limit }), { signal: until });
      return { rows, ...page };
    },
  });
  main.append(make('h1', {}, `User ${visible(id)}`), make('h2', {}, 'Devices'), make('p', { class: 'soft' }, 'The queued messages exclude shared subscriptions.'), devices.element,
    make('h2', {}, 'Groups'), memberships({ query, signal }, id), isAdmin() ? chats({ query, signal }, id) : '');
}

/**
 * It is hidden unless chats are enabled.
 * @param {{ query: URLSearchParams, signal: AbortSignal }} view
 * @param {string} user
 * @returns {HTMLElement}
 */
function chats(view, user) {
  const section = make('section', { hidden: true }, make('h2', {}, 'Chats'));
  section.append(list({
    ...view,
    name: 'Chats',
    columns: [
      { title: 'Chat', cell: ({ topic }) => make('span', { class: 'mono' }, topic) },
      { title: 'Unread', is: 'n', cell: ({ unread, more, incomplete }) => `${count(unread)}${more || incomplete ? '+' : ''}` },
      { title: 'Newest message', is: 'brief', cell: ({ newest }) => (newest ? moment(newest.published_ms) : '–') },
      { title: 'Sender', cell: ({ newest }) => newest?.sender ?? '–' },
      { title: 'Muted until', is: 'brief', cell: ({ muted_until_ms: until }) => (until === null ? '–' : moment(Math.min(until, LAST_MS))) },
    ],
    empty: 'This user is in no chat.',
    load: async (_, after, limit, signal) => {
      try {
        const page = await ask(path(`${one('users', user)}/chats`, { after, limit }), { signal });
        section.hidden = false;
        return { rows: page.chats, next: page.next };
      } catch (error) {
        section.hidden = error.status === 409;
        throw error;
      }
    },
  }).element);
  return section;
}

function waiting({ waiting_messages: messages, waiting_bytes: size, waiting_complete: isAll }) {
  if (messages === null) return '–';
  return messages ? `${isAll === false ? 'at least ' : ''}${some(messages, 'message')}${size === null ? '' : `, ${bytes(size)}`}` : 'none';
}
