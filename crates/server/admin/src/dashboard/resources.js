// The CPU, memory and disk usage of each node.

import { ask, every } from './api.js';
import { make, wrong } from './dom.js';
import { table } from './list.js';
import { byName, bytes, some } from './words.js';

/** As often as the nodes measure. */
const REFRESH_MS = 5000;
const [WARN_FROM, BAD_FROM] = [0.8, 0.95];
const MEMORY_PARTS = ['state', 'messages', 'connections', 'kernel', 'other'];
const COLUMNS = [
  { title: 'Node', cell: (node) => node.name },
  { title: 'CPU', cell: (node) => node.error ?? meter(node.cpu_cores_used, node.cpu_cores, (part) => `${percent(part)} of ${some(node.cpu_cores, 'core')}`) },
  { title: 'Memory', cell: (node) => memory(node.memory?.used_bytes ?? node.memory_bytes, node.memory?.limit_bytes ?? node.memory_limit_bytes, node.memory) },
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
 * @param {number | null | undefined} limit
 * @param {Record<string, number> | null | undefined} parts A node without a limit has none.
 */
function memory(used, limit, parts) {
  const total = meter(used, limit, () => `${bytes(used)} of ${bytes(limit)}`);
  if (!parts) return total;
  const sizes = MEMORY_PARTS.map((name) => ({ name, size: parts[`${name}_bytes`] })).filter(({ size }) => size >= 2 ** 20);
  const named = sizes.sort((one, other) => other.size - one.size).map(({ name, size }) => `${name} ${bytes(size)}`);
  return make('div', {}, total, make('div', { class: 'soft' }, named.join(', ')));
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
