// The CPU, memory and disk usage of each node.

import { ask, every } from './api.js';
import { make, wrong } from './dom.js';
import { table } from './list.js';
import { byName, bytes, some } from './words.js';

/** As often as the nodes measure. */
const REFRESH_MS = 5000;
const [WARN_FROM, BAD_FROM] = [0.8, 0.95];
const COLUMNS = [
  { title: 'Node', cell: (node) => node.name },
  { title: 'CPU', cell: (node) => node.error ?? meter(node.cpu_cores_used, node.cpu_cores, (part) => `${percent(part)} of ${some(node.cpu_cores, 'core')}`) },
  { title: 'Memory', cell: (node) => meter(node.memory_bytes, node.memory_limit_bytes, () => `${bytes(node.memory_bytes)} of ${bytes(node.memory_limit_bytes)}`) },
  { title: 'Disk', cell: (node) => meter(Number(node.disk_bytes) - Number(node.disk_free_bytes), node.disk_bytes, (part) => `${percent(part)} used, ${bytes(node.disk_free_bytes)} free`) },
];

/**
 * A table that refreshes itself until `signal`.
 * @param {AbortSignal} signal
 * @returns {HTMLElement}
 */
export function resources(signal) {
  const place = make('div', { class: 'card' });
  every(REFRESH_MS, signal, async () => {
    try {
      const { nodes, missing } = await ask('resources', { signal });
      const unknown = missing.map(({ node, error }) => ({ name: node, error: make('span', { class: 'warn' }, error) }));
      place.replaceChildren(table('Resources', COLUMNS, [...nodes, ...unknown].sort(byName)));
    } catch (error) {
      if (!signal.aborted) place.replaceChildren(wrong(error));
    }
  });
  return place;
}

/**
 * @param {number | null | undefined} used
 * @param {number | bigint | null | undefined} limit A network file system may report exabytes.
 * @param {(part: number) => string} describe
 */
function meter(used, limit, describe) {
  if (typeof used !== 'number' || !limit) return '–';
  const part = Math.min(1, used / Number(limit));
  const bar = make('i', { class: part >= BAD_FROM ? 'bad' : part >= WARN_FROM ? 'warn' : null });
  bar.style.width = `${part * 100}%`;
  return make('span', { class: 'meter' }, make('span', { 'aria-hidden': 'true' }, bar), describe(part));
}

/** @param {number} part */
function percent(part) {
  return `${(part * 100).toFixed(part < 0.1 ? 1 : 0)}\u00a0%`;
}
