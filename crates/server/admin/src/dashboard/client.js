// One client: its connection, what it has subscribed to, and what waits for it.

import { ask, keepFresh, one, query as path } from './api.js';
import { editBan } from './bans.js';
import { dialog } from './dialog.js';
import { facts, make, wrong } from './dom.js';
import { table } from './list.js';
import { adminButton } from './login.js';
import { besideShared, isStored } from './sessions.js';
import { linkToUser } from './users.js';
import { ago, bytes, count, expiry, moment, some } from './words.js';

/** The most that the node tells at once, and about as many as a client may have. */
const SUBSCRIPTIONS = 10_000;
/** A ban reaches the other nodes a moment after the answer: so often, and with such pauses, the page looks whether the client has gone. */
const LOOKS_AFTER_BAN = 10;
const LOOK_EVERY_MS = 200;

export async function show(main, { id, signal }) {
  const content = make('div', {});
  const told = make('div', {});
  let loading = 0;
  const again = async () => {
    loading += 1;
    const mine = loading;
    const [connection, found, subscribed, ended] = await Promise.all([
      connected(id, signal), known([404], one('sessions', id), signal), known([404, 503], path(`${one('clients', id)}/subscriptions`, { limit: SUBSCRIPTIONS }), signal),
      known([404, 503], `${one('clients', id)}/connections`, signal),
    ]);
    const session = found && (found.whyUnknown || isStored(found)) ? found : null;
    if (mine !== loading) return;
    told.replaceChildren();
    // The parts that are unchanged keep the focus and the selected text.
    [...parts(id, connection, session, subscribed ?? session ?? {}, act), ...recentConnections(ended)].forEach((part, at) => {
      if (!content.children[at]) content.append(part);
      else if (!content.children[at].isEqualNode(part)) content.children[at].replaceWith(part);
    });
  };
  const refresh = () => again().catch((error) => signal.aborted || told.replaceChildren(wrong(new Error(`This page cannot be updated. ${error.message}`))));
  /** Does something to the client, and shows what has become of it. */
  const act = async (work) => {
    if (await work()) await refresh();
  };
  main.append(make('h1', {}, id), told, content);
  await refresh();
  keepFresh(signal, refresh);
}

/** The connection, if there is one, or who may have it and does not answer. The first of those that begin with an id is the one with just that id. */
async function connected(id, signal) {
  const { clients, missing } = await ask(path('clients', { nodes: 'all', prefix: id, limit: 1 }), { signal });
  return clients[0]?.id === id ? { client: clients[0], missing: [] } : { client: null, missing };
}

/** Answers whether the client was banned, once its connection has ended. */
async function ban(id, target) {
  if (!await editBan({ target })) return false;
  for (let looks = 0; looks < LOOKS_AFTER_BAN && (await connected(id)).client; looks += 1) {
    await new Promise((resolve) => setTimeout(resolve, LOOK_EVERY_MS));
  }
  return true;
}

/** `null` if the answer is one of these: not there (404), or known by a node alone that does not tell (503). `whyUnknown` if it cannot be asked for. */
async function known(unknown, what, signal) {
  try {
    return await ask(what, { signal });
  } catch (error) {
    if (unknown.includes(error.status)) return null;
    if (error.isUnsendable) return { whyUnknown: error.message };
    throw error;
  }
}

function parts(id, { client, missing }, session, { subscriptions, whyUnknown, missing: unheard }, act) {
  const disconnect = {
    title: `Disconnect ${id}?`, text: 'The client can reconnect immediately and keeps a persistent session. To block it, ban it.', yes: 'Disconnect', isDangerous: true,
    submit: () => ask(path(one('clients', id), { nodes: 'all' }), { method: 'DELETE' }),
  };
  const end = {
    title: `Delete the session of ${id}?`, text: 'The client is disconnected and loses its subscriptions and queued messages.', yes: 'Delete the session', isDangerous: true,
    submit: () => ask(one('sessions', id), { method: 'DELETE' }),
  };
  return [
    make('div', { class: 'row middle' },
      client ? adminButton('Disconnect', () => act(() => dialog(disconnect))) : null,
      session ? adminButton('Delete the session', () => act(() => dialog(end))) : null,
      adminButton('Ban', () => act(() => ban(id, `client:${id}`))),
      client?.certificate ? adminButton('Ban the key', () => act(() => ban(id, `key:${client.certificate.key_sha256}`)), { title: client.certificate.key_sha256 }) : null,
      make('a', { href: path('#/trace', { client: id }) }, 'Trace this client')),
    make('div', { class: 'columns' }, make('section', {}, make('h2', {}, 'Connection'), make('div', { class: 'card pad' }, client ? connection(client) : absent(missing))),
      make('section', {}, make('h2', {}, 'Session'), make('div', { class: 'card pad' }, session ? session.whyUnknown ?? stored(session) : 'No persistent session.'))),
    make('h2', {}, `Subscriptions (${count(whyUnknown ? client?.subscriptions : Math.max(subscriptions?.length ?? 0, client?.subscriptions ?? 0))})`),
    make('div', { class: 'card' }, subscriptions?.length ? table('Subscriptions', [
      { title: 'Filter', cell: ({ filter }) => make('span', { class: 'mono' }, filter) },
      { title: 'QoS', cell: ({ qos }) => qos },
      { title: 'State', cell: ({ resting }) => (resting ? 'suspended: not authorized' : '–') },
      { title: 'Subscription id', cell: (subscription) => subscription.id ?? '–' },
      { title: 'Options', cell: ({ no_local: local, retain_as_published: retain }) => [local && 'No Local', retain && 'Retain As Published'].filter(Boolean).join(', ') || '–' },
    ], subscriptions) : make('p', { class: 'empty soft' }, whyUnknown ?? ((subscriptions && !unheard?.length) || !(client?.subscriptions || missing.length) ? 'No subscriptions.' : 'The subscriptions are unknown: the node that holds them is unreachable.'))),
  ];
}

/** The connections that have ended, with their causes. `ended` is `null` if history cannot be read now. */
function recentConnections(ended) {
  let whyNone = 'No connection has ended recently.';
  if (!ended || ended.whyUnknown) whyNone = ended?.whyUnknown ?? 'The connections are unknown: their history cannot be read now.';
  else if (!ended.recorded) whyNone = 'Connections are not recorded. Set cluster.connection_events, and add a history rule for $events/connections/+.';
  return [
    make('h2', {}, 'Recent connections'),
    make('div', { class: 'card' }, ended?.connections?.length ? table('Recent connections', [
      { title: 'Connected', cell: (it) => moment(it.connected_ms) },
      { title: 'Ended', cell: (it) => moment(it.time_ms) },
      { title: 'Cause', cell: ({ cause }) => make('span', { class: 'mono' }, cause) },
      { title: 'Node', cell: ({ node }) => node },
      { title: 'Address', cell: ({ address }) => address },
      { title: 'User', cell: ({ user }) => (user === null ? '–' : linkToUser(user)) },
    ], ended.connections) : make('p', { class: 'empty soft' }, whyNone)),
  ];
}

function absent(missing) {
  if (!missing.length) return 'Not connected.';
  return missing.map(({ node, error }) => make('p', { class: 'note warn' }, `${node} ${error}: the client may be connected there.`));
}

function connection(client) {
  return facts([
    ['Node', client.node ?? 'this node'], ['Address', client.remote], ['User', client.user === null ? '–' : linkToUser(client.user)], ['Authenticated by', client.authenticated_by],
    ...(client.certificate ? certificate(client.certificate) : []),
    ['MQTT version', client.version], ['Connected', `${moment(client.connected_at_ms)}, ${ago(client.connected_at_ms)} ago`],
    ['Listener', client.listener ?? '–'], ['Epoch', String(client.epoch)], ['Keep Alive', client.keep_alive_s ? `${client.keep_alive_s} s` : 'off'],
    ['Published', `${some(client.messages_received, 'message')}, ${bytes(client.bytes_received)}`],
    ['Delivered', `${some(client.messages_sent, 'message')}, ${bytes(client.bytes_sent)}`],
    ['In flight', typeof client.inflight === 'number' ? some(client.inflight, 'message') : 'unknown'],
    ['Queued on the node', some(client.waiting, 'message')],
  ]);
}

/** @param {{ serial: string, issuer: string, key_sha256: string, expires_ms: number }} details */
function certificate({ serial, issuer, key_sha256: key, expires_ms: expires }) {
  return [
    ['Certificate issuer', issuer], ['Serial number', make('span', { class: 'mono' }, serial)],
    ['Key (SHA-256)', make('span', { class: 'mono' }, key)], ['Certificate expires', moment(expires)],
  ];
}

function stored(session) {
  return facts([
    !session.node && session.last_seen_ms && ['Last seen', `${moment(session.last_seen_ms)}, ${ago(session.last_seen_ms)} ago`],
    ['Expires', expiry(session.expiry_s)],
    ['Queued', `${session.waiting_complete ? '' : 'more than '}${some(session.waiting_messages, 'message')}, ${bytes(session.waiting_bytes)}${besideShared(session)}`],
    !session.node && session.inflight.length > 0 && ['In flight at QoS 2', some(session.inflight.length, 'message')],
    ['Dropped by limits', some(session.lost_messages, 'message')],
    session.messages_lost && ['Messages lost', 'Yes, and the next connection reports it'],
  ]);
}
