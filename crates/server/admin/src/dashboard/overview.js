// The whole cluster at a glance: what is wrong, what is going on, and its nodes.

import { ask, every } from './api.js';
import { chart } from './chart.js';
import { make, wrong } from './dom.js';
import { latency } from './latency.js';
import { table } from './list.js';
import { showNodes } from './nodes.js';
import { resources } from './resources.js';
import { ago, count, moment, perSecond, some } from './words.js';

const LIVE_EVERY_MS = 2000;
const MINUTE_MS = 60_000;
/** The interval of the node's recent history. */
const RECENT_MS = 10_000;
/** Nodes tell each other what they carry now and then: over a shorter time a rate would jump. */
const RATE_OVER_MS = 10_000;
const RATE_OVER_MS_MIN = 5000;
const SPANS = [['5 minutes', 5], ['1 hour', 60], ['24 hours', 1440]];
const TILES = [
  ['clients', 'clients', count], ['received', 'messages in / s', perSecond], ['sent', 'messages out / s', perSecond],
  ['dropped', 'dropped / s', perSecond], ['subscriptions', 'subscriptions', count], ['sessions_waiting', 'offline sessions', count], ['retained', 'retained messages', count],
];
const COUNTED = { received: 'messages_received', sent: 'messages_sent', dropped: 'messages_dropped' };
/** Each node counts these in the partitions that it leads. */
const OF_LEADERS = ['sessions_waiting', 'retained'];

export async function show(main, { signal }) {
  const alarms = make('div', { 'aria-live': 'polite' });
  const tiles = Object.fromEntries(TILES.map(([key]) => [key, make('b', {}, '–')]));
  const nodes = make('div', { class: 'card' });
  const margin = make('p', {});
  const groups = make('div', { class: 'card' });
  const messages = chart('Messages', 'messages / s', [{ key: 'received', title: 'in' }, { key: 'sent', title: 'out' }, { key: 'dropped', title: 'dropped' }], perSecond);
  const clients = chart('Clients', 'clients', [{ key: 'clients', title: 'connected' }], count);
  const backup = make('span', { class: 'soft' });
  const samples = [];
  const live = [];
  let [minutes, past, recent] = [SPANS[0][1], [], []];
  // Names of the nodes that did not answer when they were asked for alarms; `null` until they have been asked.
  let silent = null;

  function drawCharts() {
    const until = Date.now();
    const from = until - minutes * MINUTE_MS;
    const isLive = minutes === SPANS[0][1];
    // Each series is finer than the one before, and replaces it from its first point on.
    const series = isLive ? [past, recent, live] : [past];
    const points = series.reduce((coarse, fine) => [...coarse.filter((point) => !fine.length || point.at < fine[0].at), ...fine]).filter((point) => point.at >= from);
    const gap = 2.5 * MINUTE_MS;
    messages.show(points, from, until, gap);
    clients.show(points, from, until, gap);
  }

  const choice = make('div', { class: 'choice', role: 'group', 'aria-label': 'Time range' }, SPANS.map(([text, length]) => make('button', {
    type: 'button',
    'aria-pressed': String(length === minutes),
    click: (event) => {
      minutes = length;
      for (const other of choice.children) other.setAttribute('aria-pressed', String(other === event.target));
      drawCharts();
    },
  }, text)));

  main.append(make('h1', {}, 'Overview'), alarms,
    make('div', { class: 'tiles' }, TILES.map(([key, text]) => make('div', { class: 'card tile' }, tiles[key], make('span', {}, text)))),
    make('div', { class: 'row spread' }, backup, choice), make('div', { class: 'columns' }, messages.element, clients.element),
    make('h2', {}, 'Nodes'), margin, nodes, make('h2', {}, 'Latency of the last 5 minutes'), latency(signal), make('h2', {}, 'Resources'), resources(signal),
    make('details', {}, make('summary', {}, 'Partitions'), groups));

  async function lookAtNodes() {
    try {
      // A node has only some of the partitions. One that is starting cannot report the others.
      const status = await ask('status?nodes=all', { signal }).catch(() => ask('status', { signal }));
      // Afterwards, because a slow node delays the status, and rates need the time of their sample.
      const told = await ask('nodes', { signal });
      const members = told.nodes.map((node) => (isSilent(node, silent) ? { ...node, state: 'silent', load: null } : node));
      const loads = new Map(members.filter((node) => node.load).map((node) => [node.id, node.load]));
      const sample = { at: performance.now(), loads, leaders: status.groups.map((group) => group.leader) };
      if (samples.length && sample.at - samples.at(-1).at > MINUTE_MS / 2) samples.length = 0; // Nobody looked.
      samples.push(sample);
      while (samples.length > 2 && sample.at - samples[1].at >= RATE_OVER_MS) samples.shift();
      const rows = members.map((node) => ({ ...node, ...rates(samples[0], sample, node.id) }));
      const sum = (key) => rows.reduce((total, node) => total + (node[key] ?? node.load?.[key] ?? 0), 0);
      const now = Object.fromEntries(TILES.map(([key]) => [key, sum(key)]));
      const isLong = sample.at - samples[0].at >= RATE_OVER_MS_MIN;
      const isWhole = members.every((node) => node.load || node.state === 'down');
      // Until there is something to compare with, the history tells.
      if (!isLong) for (const key of Object.keys(COUNTED)) now[key] = isWhole ? (recent.at(-1) ?? past.at(-1))?.[key] ?? null : null;
      if (!isWhole || silent === null || !haveSameLeaders(samples)) for (const key of OF_LEADERS) now[key] = null;
      for (const [key, , say] of TILES) tiles[key].textContent = isWhole ? say(now[key]) : now[key] ? `≥ ${say(now[key])}` : '–';
      tiles.dropped.className = now.dropped > 0 ? 'warn' : '';
      if (live.length && Date.now() - live.at(-1).at > MINUTE_MS / 2) live.length = 0;
      if (isLong) live.push({ at: Date.now(), ...now });
      while (live.length > SPANS[0][1] * MINUTE_MS / LIVE_EVERY_MS) live.shift();
      if (minutes === SPANS[0][1]) drawCharts();
      showNodes(nodes, rows, status, lookAtNodes);
      showMargin(margin, status);
      showGroups(groups, status);
      backup.textContent = lastBackup(status);
    } catch (error) {
      if (error.name === 'AbortError') return;
      nodes.replaceChildren(wrong(error));
      for (const tile of Object.values(tiles)) tile.textContent = '–';
      for (const part of [margin, groups, backup]) part.replaceChildren();
    }
  }

  async function lookBack() {
    try {
      const known = await ask('history', { signal });
      past = known.minutes.map((interval) => pointOf(interval, MINUTE_MS));
      recent = (known.recent ?? []).map((interval) => pointOf(interval, RECENT_MS));
      drawCharts();
    } catch {
      // The nodes are asked more often, and say what is wrong.
    }
  }

  async function lookForAlarms() {
    try {
      const told = await ask('alarms', { signal });
      const unexplained = told.missing.filter(({ node }) => !told.alarms.some((it) => it.node === node));
      const all = [...told.alarms, ...unexplained.map(({ node, error }) => ({ severity: 'warning', node, text: `${error}.` }))];
      alarms.replaceChildren(...(all.length ? [make('ul', { class: 'card alarms', 'aria-label': 'Active alarms' }, folded(all).map(alarm))] : []));
      const before = silent;
      silent = told.missing.filter(({ error }) => error === 'does not answer').map(({ node }) => node);
      if (silent.join() !== before?.join()) await lookAtNodes();
    } catch (error) {
      if (!signal.aborted) alarms.replaceChildren(wrong(new Error(`The alarms are unknown. ${error.message}`)));
    }
  }

  every(LIVE_EVERY_MS, signal, lookAtNodes);
  every(MINUTE_MS / 2, signal, lookBack);
  every(5000, signal, lookForAlarms);
}

/** A point of the charts for an interval of the history. */
function pointOf({ at_ms: start, clients, received, sent, dropped }, lengthMs) {
  const seconds = lengthMs / 1000;
  return { at: start + lengthMs / 2, clients, received: received / seconds, sent: sent / seconds, dropped: dropped / seconds };
}

function lastBackup({ last_backup_ms: at }) {
  return at === null ? 'Last backup: none' : `Last backup: ${ago(at)} ago (${moment(at)})`;
}

/** Without a quorum, each partition has the same alarm. Folding them keeps the cause in view. */
function folded(alarms) {
  const kinds = new Map();
  for (const it of alarms) {
    const kind = it.kind === 'partition_no_leader' ? it.kind : it;
    if (kinds.has(kind)) kinds.get(kind).more += 1;
    else kinds.set(kind, { ...it, more: 0 });
  }
  return [...kinds.values()];
}

function alarm({ severity, node, text, more }) {
  const goesOn = /^[a-z]/.test(text);
  return make('li', {}, make('b', { class: severity === 'critical' ? 'bad' : 'warn' }, severity === 'critical' ? 'Critical' : 'Warning'),
    make('span', {}, node ? make('strong', {}, node) : null, node ? (goesOn ? ' ' : ': ') : '', text, more ? [' ', make('strong', {}, `(also ${some(more, 'other partition')})`)] : null));
}

/** It takes a majority to say that a node is down: until then a dead one is `up`. */
function isSilent(node, silent) {
  return node.state === 'up' && (!node.reachable || silent?.includes(node.name));
}

/** Whether each partition has kept a leader that tells its load. Otherwise a sum over the nodes may have a partition twice, or not at all. */
function haveSameLeaders(samples) {
  const { leaders, loads } = samples.at(-1);
  return leaders.every((leader, at) => loads.has(leader) && samples.every((sample) => sample.leaders[at] === leader));
}

/** Messages per second of a node between two samples; nothing if it is silent, or has just come. */
function rates(before, now, id) {
  const [then, load] = [before.loads.get(id), now.loads.get(id)];
  const seconds = (now.at - before.at) / 1000;
  if (!then || !load || seconds * 1000 < RATE_OVER_MS_MIN || load.uptime_s < then.uptime_s) return {};
  return Object.fromEntries(Object.entries(COUNTED).map(([key, counted]) => [key, Math.max(0, load[counted] - then[counted]) / seconds]));
}

/** How many more nodes may fail, and the progress of rebuilds. A node of the previous release reports neither. */
function showMargin(place, { failures_tolerated: failures, replication, unavailable_partitions: unavailable = [] }) {
  if (!replication) return place.replaceChildren();
  const margin = failures ? `${some(failures, 'more node')} may fail` : 'No more node may fail';
  const lines = unavailable.length ? [`unavailable partitions: ${unavailable.join(', ')}`, ...replication.summary] : replication.summary;
  return place.replaceChildren(make('strong', { class: failures ? 'good' : 'warn' }, margin), ` (replication factor ${replication.factor})`,
    ...lines.flatMap((line) => [make('br', {}), line]));
}

function showGroups(place, status) {
  const names = Object.fromEntries(status.members.map((member) => [member.id, member.name]));
  const behind = (more, less) => count(more > less ? BigInt(more) - BigInt(less) : 0);
  place.replaceChildren(table('Partitions', [
    { title: 'Raft group', cell: ({ group }) => (group === 'control' ? 'control' : `partition ${group}`) },
    { title: 'Leader', cell: ({ leader, has_quorum }) => (leader && has_quorum ? names[leader] ?? leader : make('span', { class: 'bad' }, 'none')) },
    { title: 'Voters', is: 'n', cell: ({ voters }) => voters.length },
    { title: 'Term', is: 'n', cell: ({ term }) => count(term) },
    { title: 'Committed', is: 'n', cell: ({ committed }) => count(committed) },
    { title: 'Commit lag', is: 'n', cell: (group) => behind(group.last_log, group.committed) },
    { title: 'Apply lag', is: 'n', cell: (group) => behind(group.committed, group.applied) },
    { title: 'Delivery lag', is: 'n', cell: (group) => (group.tail === null ? '–' : behind(group.applied, group.tail)) },
  ], status.groups));
}
