// Who has subscribed to what: the subscriptions of clients, or who gets the messages of a topic.

import { ask, one, query as path } from './api.js';
import { linkTo } from './clients.js';
import { make } from './dom.js';
import { contains, list } from './list.js';

/** Clients of a page, since each of them is asked for. */
const CLIENTS = 20;

export function show(main, { query, signal }) {
  const subscriptions = list({
    name: 'Subscriptions',
    query,
    signal,
    find: [{ name: 'topic', label: 'Subscribers of topic', placeholder: 'chat/g/42' }, { name: 'search', label: 'Client id contains' }],
    columns: [
      { title: 'Client id', cell: (row) => linkTo(row.client) },
      { title: 'Filter', cell: (row) => row.whyUnknown ?? make('span', { class: 'mono' }, row.filter) },
      { title: 'QoS', is: 'brief', cell: (row) => (row.resting ? `${row.qos}, suspended` : row.qos ?? '–') },
      { title: 'Node', is: 'brief', cell: (row) => row.node ?? 'offline' },
    ],
    empty: 'No connected client has a subscription.',
    hint: 'To find an offline client, search by topic or open Sessions.',
    load: ({ topic, search }, after, limit, until) => (topic ? receivers(topic, search, after, limit, until) : ofClients(search, after, limit, until)),
  });
  main.append(make('h1', {}, 'Subscriptions'), subscriptions.element);
}

async function receivers(topic, search, after, limit, signal) {
  const page = await ask(path('receivers', { topic, after, limit }), { signal });
  return { ...page, rows: page.receivers.filter((row) => contains([row.client], search)) };
}

/** A page of what clients have subscribed to, by client and filter. `after` is the last client, and if it has more its node and last filter. */
async function ofClients(search, after, limit, signal) {
  const page = await ask(path('clients', { nodes: 'all', search, after: after?.client, limit: CLIENTS }), { signal });
  const begun = after?.filter === undefined ? [] : [{ id: after.client, node: after.node, after: after.filter }];
  const clients = [...begun, ...page.clients.filter((client) => client.subscriptions && contains([client.id], search))];
  const found = await Promise.all(clients.map(async ({ id, node, after: from }) => {
    try {
      // One more, to know whether there are more.
      const { subscriptions } = await ask(path(`${one('clients', id)}/subscriptions`, { after: from, limit: limit + 1 }), { signal });
      return subscriptions.map((subscription) => ({ client: id, node, ...subscription }));
    } catch (error) {
      // It has just gone.
      if (error.status === 404) return [];
      if (error.isUnsendable) return [{ client: id, node, whyUnknown: error.message }];
      throw error;
    }
  }));
  const rows = found.flat();
  const next = rows.length > limit ? rows[limit - 1] : page.next && { client: page.next };
  return { rows: rows.slice(0, limit), next, missing: page.missing };
}
