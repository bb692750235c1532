// The sessions of the cluster, those included whose client is away.

import { ask, one, query as path } from './api.js';
import { linkTo, nodeChoices } from './clients.js';
import { make } from './dom.js';
import { beginningWith, contains, list } from './list.js';
import { ago, bytes, count, expiry, some } from './words.js';

export async function show(main, { query, signal }) {
  const nodes = await nodeChoices(query, signal);
  const sessions = list({
    name: 'Sessions',
    query,
    signal,
    find: [{ name: 'search', label: 'Client id contains' }, { name: 'prefix', label: 'Client id starts with' }, { name: 'node', label: 'Node', choices: nodes }],
    columns: [
      { title: 'Client id', cell: (session) => linkTo(session.client) },
      { title: 'State', is: 'brief', cell: (session) => (session.node ? make('span', { class: 'good' }, `on ${session.node}`) : make('span', { class: 'soft' }, 'offline')) },
      { title: 'Last seen', is: 'brief', cell: (session) => (!session.node && session.last_seen_ms ? `${ago(session.last_seen_ms)} ago` : '–') },
      { title: 'Subscriptions', is: 'n', cell: (session) => (isStored(session) ? count(session.subscriptions) : '–') },
      { title: 'Queued', cell: (session) => (isStored(session) ? waiting(session, signal) : '–') },
      { title: 'Expires', cell: (session) => expiry(session.expiry_s) },
    ],
    empty: 'There are no sessions.',
    load: ({ search, prefix, node }, after, limit, until) => beginningWith(prefix, (session) => session.client, after, limit, async (from, most) => {
      const page = await ask(path('sessions', { after: from, limit: most }), { signal: until });
      return { rows: page.sessions, next: page.next };
    }, search || node ? (session) => contains([session.client], search) && (!node || session.node === node) : null),
  });
  main.append(make('h1', {}, 'Sessions'), make('p', { class: 'soft' }, 'A persistent session stores the subscriptions of a client, and queues its messages while it is offline.'), sessions.element);
}

/** One that ends with its connection has its subscriptions on the client's node only. */
export function isStored(session) {
  return session.expiry_s > 0;
}

/** What is to be said beside the messages that wait for a session, if it is a member of a share group. */
export function besideShared({ subscriptions }) {
  return subscriptions.some(({ filter }) => filter.startsWith('$share/')) ? ' (excluding shared subscriptions)' : '';
}

/** Questions about sessions that are under way at once. */
const lanes = Array.from({ length: 4 }, () => Promise.resolve());
let turn = 0;

/** Counting what waits reads the log: it is done for the rows that are shown, a few at a time, after the list is there. */
function waiting(session, signal) {
  const place = make('span', {}, '…');
  turn = (turn + 1) % lanes.length;
  lanes[turn] = lanes[turn].then(async () => {
    // The first of these is looked at before the list is in the page.
    await new Promise((resolve) => requestAnimationFrame(resolve));
    if (!place.isConnected) return;
    try {
      const told = await ask(one('sessions', session.client), { signal });
      const own = told.waiting_messages ? `${told.waiting_complete ? '' : 'more than '}${some(told.waiting_messages, 'message')}, ${bytes(told.waiting_bytes)}` : 'none';
      place.textContent = `${own}${besideShared(told)}`;
    } catch (error) {
      if (error.isUnsendable) place.textContent = error.message;
      else place.textContent = error.status === 404 ? 'session ended' : '–';
    }
  });
  return place;
}
