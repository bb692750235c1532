// Memberships: the members of a group, and the groups of a user.

import { ask, one, query as path } from './api.js';
import { dialog } from './dialog.js';
import { facts, field, make, tick } from './dom.js';
import { beginningWith, list } from './list.js';
import { adminButton } from './login.js';
import { linkToUser } from './users.js';
import { moment } from './words.js';

/** @typedef {{ user: string, filter: string, publish: boolean, qos: number, history: string, receipts: boolean, joined_at_ms: number }} Membership */
/** @typedef {{ query: URLSearchParams, signal: AbortSignal }} View */

const QOS = [['0', '0: at most once'], ['1', '1: at least once'], ['2', '2: exactly once']];

/**
 * @param {HTMLElement} main
 * @param {View} view
 */
export function show(main, view) {
  main.append(make('h1', {}, 'Groups'), make('p', { class: 'soft' }, 'A group is a topic filter. Every device of a member is subscribed to it.'), memberships(view));
}

/**
 * A list of memberships: those of `user`, or else with a search by group and user.
 * @param {View} view
 * @param {string} [user]
 * @returns {HTMLElement}
 */
export function memberships({ query, signal }, user) {
  const change = async (asked) => {
    const answer = await asked;
    await found.changed(answer, user === undefined && answer?.added && { filter: answer.added.filter, user: '' });
  };
  const found = list({
    name: 'Memberships',
    query,
    signal,
    find: user === undefined ? [{ name: 'filter', label: 'Members of group', placeholder: 'chat/42' }, { name: 'user', label: 'Groups of user' }] : [],
    actions: [adminButton(user === undefined ? 'Add a member' : 'Add to a group', () => change(edit({ user, ...found.search })), { class: 'main' })],
    columns: [
      user === undefined && { title: 'User', cell: (membership) => linkToUser(membership.user) },
      { title: 'Group', cell: ({ filter }) => make('a', { class: 'mono', href: path('#/groups', { filter }) }, filter) },
      { title: 'May publish', is: 'brief', cell: ({ publish }) => (publish ? 'yes' : 'no') },
      { title: 'QoS', is: 'brief', cell: ({ qos }) => qos },
      { title: 'Joined', is: 'brief', cell: (membership) => moment(membership.joined_at_ms) },
      { title: '', is: 'do', cell: (it) => [
        adminButton('Edit', () => change(edit(it)), { class: 'quiet', 'aria-label': `Edit ${it.user} in ${it.filter}` }),
        adminButton('Remove', () => change(remove(it)), { class: 'quiet danger', 'aria-label': `Remove ${it.user} from ${it.filter}` }),
      ] },
    ].filter(Boolean),
    empty: user === undefined ? 'Enter the topic filter of a group, or a user name.' : 'This user is in no group.',
    hint: 'Enter the whole topic filter or user name.',
    load: (search, after, limit, until) => load({ user, ...search }, after, limit, until),
  });
  return found.element;
}

/**
 * @param {{ user?: string, filter?: string }} wanted
 * @param {string | null} after
 * @param {number} limit
 * @param {AbortSignal} signal
 */
async function load({ user, filter }, after, limit, signal) {
  if (!user && !filter) return { rows: [] };
  const page = await ask(user ? path(`${one('users', user)}/memberships`, { after, limit }) : path('memberships', { filter, after, limit }), { signal });
  return { rows: page.memberships.filter((it) => !filter || it.filter === filter), next: page.next };
}

/**
 * Adds a membership, or changes one.
 * @param {Partial<Membership>} membership
 */
function edit({ user, filter, publish, qos = 1, receipts, joined_at_ms: joined }) {
  const isNew = joined === undefined;
  return dialog({
    title: isNew ? 'Add a member' : `Edit ${user} in ${filter}`,
    text: isNew && 'All devices of the user, connected or offline, receive every later message of the group.',
    fields: [
      isNew && field('User name', { name: 'user', required: true, value: user }),
      isNew && field('Group', { name: 'filter', required: true, value: filter, placeholder: 'chat/42', hint: 'Use one topic for a chat. A filter with wildcards gets no row in the chat list.' }),
      field('Maximum QoS', { name: 'qos', value: String(qos) }, QOS),
      tick('May publish', { name: 'publish', checked: publish }),
      tick('Shares read receipts', { name: 'receipts', checked: receipts }),
    ],
    yes: isNew ? 'Add' : 'Save',
    submit: async (given) => {
      const membership = { user, filter, ...given, qos: Number(given.qos) };
      const answer = await post({ add: [{ ...membership, if: isNew ? 'absent' : 'present' }] });
      const result = answer.changed ? answer : await reconcile(membership, isNew);
      return result && { ...answer, ...result, added: isNew && membership };
    },
  });
}

/**
 * Finds out why a request has changed nothing, and asks before a new member replaces an existing one. Returns false if the operator declines.
 * @param {Partial<Membership>} wanted
 * @param {boolean} isNew
 */
async function reconcile(wanted, isNew) {
  const { user, filter } = wanted;
  const { rows: [known] } = await beginningWith(user, (it) => it.user, null, 1, (after) => load({ filter }, after, 100));
  if (known?.user !== user) throw new Error(`${user} has been removed from this group meanwhile, so nothing was changed.`);
  if (!isNew) return {};
  const options = ({ publish, qos, receipts }) => `${publish ? 'may' : 'may not'} publish, QoS ${qos}, ${receipts ? 'shares' : 'does not share'} read receipts`;
  return await dialog({
    title: `${user} is already a member of ${filter}`,
    text: facts([['Joined', moment(known.joined_at_ms)], ['Options now', options(known)], ['New options', options(wanted)]]),
    yes: 'Replace the options',
    isDangerous: true,
    submit: () => post({ add: [{ ...wanted, if: 'present' }] }),
  }) ?? false;
}

/** @param {Membership} membership */
function remove({ user, filter }) {
  return dialog({
    title: `Remove ${user} from ${filter}?`,
    text: 'The devices of the user stay connected. They receive no later message of the group, and lose those that are still queued.',
    yes: 'Remove',
    isDangerous: true,
    submit: () => post({ remove: [{ user, filter }] }),
  });
}

/**
 * Uses the batch route, because a browser cannot send every name in a path.
 * @param {object} body
 */
async function post(body) {
  const answer = await ask('memberships', { method: 'POST', body });
  if (answer.refused.length) throw new Error(`The change was refused: ${answer.refused[0].error}.`);
  return answer;
}
