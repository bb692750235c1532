// The table of the cluster's nodes, and what an operator can do to one.

import { ask, one, query as path } from './api.js';
import { dialog } from './dialog.js';
import { make, renew, tick } from './dom.js';
import { table } from './list.js';
import { adminButton } from './login.js';
import { byName, count, perSecond, some, span } from './words.js';

/** @typedef {Record<string, any>} Node A member of `GET /nodes`, with its message rates. The state `silent` means up but unreachable. */

/**
 * @param {HTMLElement} place
 * @param {Node[]} nodes
 * @param {Record<string, any>} status The response of `GET /status`.
 * @param {() => Promise<void>} refresh
 */
export function showNodes(place, nodes, status, refresh) {
  const leads = (id) => status.groups.filter((group) => group.leader === id && group.has_quorum && group.group !== 'control').length;
  const clients = (node) => (node.load ? make('a', { href: path('#/clients', { node: node.name }), 'aria-label': `Clients of ${node.name}` }, count(node.load.clients)) : '–');
  const columns = [
    { title: 'Name', cell: name },
    { title: 'State', is: 'brief', cell: (node) => state(node, status) },
    nodes.some((node) => node.zone) && { title: 'Zone', cell: (node) => node.zone ?? '–' },
    { title: 'Version', cell: (node) => node.version ?? '–' },
    { title: 'Uptime', is: 'brief', cell: (node) => (node.load ? span(node.load.uptime_s) : '–') },
    { title: 'Clients', is: 'n', cell: clients },
    { title: 'In / s', is: 'n', cell: (node) => perSecond(node.received) },
    { title: 'Out / s', is: 'n', cell: (node) => perSecond(node.sent) },
    { title: 'Partitions led', is: 'n', cell: (node) => (node.state === 'up' ? count(leads(node.id)) : '–') },
    { title: 'MQTT', cell: (node) => node.mqtt_addr },
    { title: '', is: 'do', cell: (node) => action(node, refresh) },
  ];
  renew(place, table('Nodes', columns.filter(Boolean), [...nodes].sort(byName)));
}

/**
 * Links to the dashboard of another node. Only its plain HTTP address is known, so a page that uses HTTPS has no link.
 * @param {Node} node
 */
function name(node) {
  if (node.this) return make('strong', {}, node.name);
  if (node.state !== 'up' || location.protocol !== 'http:') return node.name;
  // A node that listens on all addresses is on the host of this page.
  return make('a', { href: `http://${node.http_addr.replace(/^(0\.0\.0\.0|\[::\]):/, `${location.hostname}:`)}/` }, node.name);
}

/**
 * @param {Node} node
 * @param {Record<string, any>} status Behind a load balancer, it may come from any node.
 */
function state(node, status) {
  const cause = node.slow ? ` (${node.slow})` : '';
  if (node.set_aside) return make('span', { class: 'warn' }, `set aside${cause}`);
  if (node.slow) return make('span', { class: 'bad' }, `slow${cause}`);
  if (node.state !== 'up') return make('span', { class: 'bad' }, node.state === 'silent' ? 'unreachable' : node.state);
  if (node.draining) return make('span', { class: 'warn' }, 'draining');
  if (node.standby) {
    const lag = node.standby.lag_ms === null ? 'unknown' : `${(node.standby.lag_ms / 1000).toFixed(1)} s`;
    return make('span', { class: node.standby.behind ? 'bad' : 'good' }, `standby, lag ${lag}`);
  }
  if (node.id === status.node_id && !status.ready) return make('span', { class: 'bad', title: status.not_ready }, 'not ready');
  return make('span', { class: 'good' }, 'up');
}

/**
 * @param {Node} node
 * @param {() => Promise<void>} refresh
 */
function action(node, refresh) {
  const offer = (text, work, style) => adminButton(text, () => work(node).then(refresh), { class: style, 'aria-label': `${text} ${node.name}` });
  if (node.state === 'down') return offer('Remove', remove, 'quiet danger');
  if (node.state !== 'up') return null;
  return node.draining ? offer('Undrain', undrain, 'quiet') : offer('Drain', drain, 'quiet');
}

/** @param {Node} node */
async function drain(node) {
  const { clients, leading, other_nodes_ready: others, refusal } = await ask(path('drain', { node: node.id }));
  // The remedy in the node's text names commands and flags.
  const cause = refusal?.replace(/^the drain is refused, because (.*): bring every .*$/s, '$1.');
  return dialog({
    title: `Drain ${node.name}?`,
    text: [
      `It disconnects ${some(clients, 'client')} gradually, hands over ${some(leading, 'leadership')}, and accepts no clients until it is undrained or restarted.`,
      others ? `${some(others, 'other node is', 'other nodes are')} ready.` : make('p', { class: 'note bad' }, 'No other node is ready: no client can connect afterwards.'),
      refusal && make('p', { class: 'note bad' }, `This is unsafe: ${cause}`),
    ],
    fields: [refusal && tick('Drain it anyway', { name: 'force', required: true })],
    yes: 'Drain',
    isDangerous: true,
    submit: ({ force }) => ask(path('drain', { node: node.id, force }), { method: 'POST' }),
  });
}

/** @param {Node} node */
function undrain(node) {
  return dialog({
    title: `Undrain ${node.name}?`,
    text: 'It accepts clients and leaderships again. Clients that have moved to other nodes stay there.',
    yes: 'Undrain',
    submit: () => ask(path('drain', { node: node.id }), { method: 'DELETE' }),
  });
}

/** @param {Node} node */
function remove(node) {
  return dialog({
    title: `Remove ${node.name} from the cluster?`,
    text: 'Other nodes take over its replicas, and its data directory can never be used again. If the node can be recovered, restart it instead.',
    fields: [tick('Remove it even if some of its replicas fit on no other node', { name: 'without_room' })],
    yes: 'Remove the node',
    isDangerous: true,
    submit: ({ without_room: isForced }) => ask(path(one('nodes', node.id), isForced ? { without_room: true } : {}), { method: 'DELETE' }),
  });
}
