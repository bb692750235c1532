// The users who take most of each shared limit.

import { ask } from './api.js';
import { button, make, renew } from './dom.js';
import { table } from './list.js';
import { linkToUser } from './users.js';
import { bytes, count } from './words.js';

/** @typedef {{ name: string, in_bytes: boolean, users: { user: string | null, amount: number }[], missing_partitions: number[] }} Limit */

const TITLES = {
  history_bytes: 'History added today',
  keys: 'Idempotency keys',
  sessions: 'Sessions',
  memberships: 'Memberships',
  retained: 'Retained messages',
  retained_bytes: 'Size of retained messages',
  scheduled: 'Scheduled messages',
  scheduled_bytes: 'Size of scheduled messages',
  outbox_bytes: 'Pending wills',
  queued_bytes: 'Queued messages',
};

/**
 * @param {HTMLElement} main
 * @param {{ signal: AbortSignal }} view
 */
export async function show(main, { signal }) {
  const place = make('div');
  async function load() {
    const { limits, missing } = await ask('top', { signal });
    const shown = limits.filter((limit) => limit.users.length || limit.missing_partitions.length);
    renew(place,
      ...missing.map(({ node, error }) => make('p', { class: 'note warn' }, `${node} ${error}.`)),
      shown.length ? make('div', { class: 'columns' }, shown.map(section)) : make('p', { class: 'card empty soft' }, 'No user takes any of a shared limit.'));
  }
  const about = make('p', { class: 'soft' }, 'The users who take most of each limit that all share, in the whole cluster. Unused limits are left out.');
  main.append(make('h1', {}, 'Top users'), about, button('Refresh', load), place);
  await load();
}

/** @param {Limit} limit */
function section({ name, in_bytes: isBytes, users, missing_partitions: missing }) {
  const title = TITLES[name] ?? name;
  const columns = [
    { title: 'User', cell: ({ user }) => (user === null ? make('span', { class: 'soft' }, 'No user') : linkToUser(user)) },
    { title: 'At least', is: 'n', cell: ({ amount }) => (isBytes ? bytes(amount) : count(amount)) },
  ];
  return make('section', {},
    make('h2', {}, title),
    missing.length > 0 && make('p', { class: 'note warn' }, `No node has reported on these partitions: ${missing.join(', ')}.`),
    make('div', { class: 'card' }, users.length > 0 && table(title, columns, users)));
}
