// One user: the devices with their queued messages, and the groups.

import { ask, one, query as path } from './api.js';
import { linkTo } from './clients.js';
import { make } from './dom.js';
import { memberships } from './groups.js';
import { list } from './list.js';
import { ago, bytes, count, some } from './words.js';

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
  main.append(make('h1', {}, `User ${id}`), make('h2', {}, 'Devices'), make('p', { class: 'soft' }, 'The queued messages exclude shared subscriptions.'), devices.element,
    make('h2', {}, 'Groups'), memberships({ query, signal }, id));
}

function waiting({ waiting_messages: messages, waiting_bytes: size, waiting_complete: isAll }) {
  if (messages === null) return '–';
  return messages ? `${isAll === false ? 'at least ' : ''}${some(messages, 'message')}${size === null ? '' : `, ${bytes(size)}`}` : 'none';
}
