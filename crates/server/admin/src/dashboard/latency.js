// How long the clients of each node wait for their acknowledgements.

import { ask, every } from './api.js';
import { make, wrong } from './dom.js';
import { table } from './list.js';
import { byName, count } from './words.js';

const REFRESH_MS = 5000;
/** The last bound of the nodes' histograms. */
const BOUND_MAX_S = 10;
const COLUMNS = [
  { title: 'Node', cell: (node) => (node.error ? make('span', {}, node.name, ' ', make('span', { class: 'warn' }, node.error)) : node.name) },
  // The limits are those of the alerts MagpieSlowPublishes and MagpieSlowConnects.
  ...columns('publish', 'Publishes', 'Publish', 0.5),
  ...columns('connect', 'Connects', 'Connect', 2.5),
];

/**
 * A table that refreshes itself until `signal`.
 * @param {AbortSignal} signal
 * @returns {HTMLElement}
 */
export function latency(signal) {
  const place = make('div', { class: 'card' });
  every(REFRESH_MS, signal, async () => {
    try {
      const { nodes, missing } = await ask('latency', { signal });
      const unknown = missing.map(({ node, error }) => ({ name: node, error }));
      place.replaceChildren(table('Latency', COLUMNS, [...nodes, ...unknown].sort(byName)));
    } catch (error) {
      if (!signal.aborted) place.replaceChildren(wrong(error));
    }
  });
  return place;
}

/**
 * @param {'publish' | 'connect'} key
 * @param {string} countTitle
 * @param {string} name
 * @param {number} limitS A percentile above this is highlighted.
 */
function columns(key, countTitle, name, limitS) {
  const percentile = (field) => (node) => {
    if (!node[key]?.count) return '–';
    const seconds = node[key][field];
    const text = seconds === null ? `> ${duration(BOUND_MAX_S)}` : `≤ ${duration(seconds)}`;
    return make('span', { class: seconds === null || seconds > limitS ? 'warn' : null }, text);
  };
  return [
    { title: countTitle, is: 'n', cell: (node) => count(node[key]?.count) },
    { title: `${name} median`, is: 'n', cell: percentile('p50_s') },
    { title: `${name} p99`, is: 'n', cell: percentile('p99_s') },
  ];
}

/** @param {number} seconds */
function duration(seconds) {
  return seconds < 1 ? `${count(seconds * 1000)} ms` : `${count(seconds)} s`;
}
