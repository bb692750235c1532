// The clients that are connected, on whichever node.

import { ask, query as path } from './api.js';
import { make } from './dom.js';
import { list } from './list.js';
import { linkToUser } from './users.js';
import { ago, byName, count } from './words.js';

export async function show(main, { query, signal }) {
  const nodes = await nodeChoices(query, signal);
  const clients = list({
    name: 'Clients',
    query,
    signal,
    find: [
      { name: 'search', label: 'Client id or user contains' },
      { name: 'user', label: 'User name is' },
      { name: 'address', label: 'Address or network', placeholder: '192.0.2.0/24' },
      { name: 'node', label: 'Node', choices: nodes },
      { name: 'order', label: 'Sort by', choices: [['', 'client id'], ['waiting', 'queued messages']] },
    ],
    columns: [
      { title: 'Client id', cell: (client) => linkTo(client.id) },
      { title: 'User', cell: (client) => (client.user === null ? '–' : linkToUser(client.user)) },
      { title: 'Node', is: 'brief', cell: (client) => client.node ?? '–' },
      { title: 'Address', is: 'brief', cell: (client) => client.remote },
      { title: 'MQTT', is: 'brief', cell: (client) => client.version },
      { title: 'Connected for', is: 'brief', cell: (client) => ago(client.connected_at_ms) },
      { title: 'Subscriptions', is: 'n', cell: (client) => count(client.subscriptions) },
      { title: 'Published', is: 'n', cell: (client) => count(client.messages_received) },
      { title: 'Delivered', is: 'n', cell: (client) => count(client.messages_sent) },
      { title: 'In flight', is: 'n', cell: (client) => count(client.inflight) },
      { title: 'Queued', is: 'n', cell: (client) => count(client.waiting) },
    ],
    empty: 'No clients are connected.',
    load: async (search, after, limit, until) => {
      const { clients: rows, ...page } = await ask(path('clients', { nodes: 'all', ...search, address: network(search.address), after, limit }), { signal: until });
      return { rows, ...page };
    },
  });
  main.append(make('h1', {}, 'Clients'), clients.element);
}

/** The choices of a filter by node. The node in the address of the page is among them, even if it has been removed. */
export async function nodeChoices(query, signal) {
  const { nodes } = await ask('nodes', { signal });
  const names = new Set([...nodes.sort(byName).map((node) => node.name), query.get('node')].filter(Boolean));
  return [['', 'all'], ...Array.from(names, (name) => [name, name])];
}

/** Drops the port of an address from the table, and reads the first parts of an IPv4 address as a network. */
function network(typed) {
  const text = typed.trim().replace(/^([\d.]+):\d*$|^\[(.*)\](?::\d*)?$/, '$1$2');
  if (!/^\d+(\.\d+){0,2}\.?$/.test(text)) return text;
  const parts = text.split('.').filter(Boolean);
  return `${[...parts, 0, 0, 0].slice(0, 4).join('.')}/${8 * parts.length}`;
}

/** To the page of a client. */
export function linkTo(id) {
  return id === '' ? '(no id)' : make('a', { href: `#/client/${encodeURIComponent(id)}` }, id);
}
