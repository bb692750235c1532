// History rules: the list with sizes, and setting and removing a rule.

import { PERIODS, SIZES, amount, amountOf } from './amounts.js';
import { ask, one, query as path } from './api.js';
import { askConfirming, dialog } from './dialog.js';
import { field, make, tick } from './dom.js';
import { list } from './list.js';
import { adminButton, isAdmin } from './login.js';
import { bytes, moment, span } from './words.js';

/** @typedef {{ filter: string, for_s: number, bytes_max: number, user_bytes_per_day?: number, qos0?: boolean, chats?: boolean, bytes: number | null, complete_from_ms: number | null, warnings: string[] }} Rule */

const NEW_RULE = { for_s: 30 * 86_400, bytes_max: 10 * 2 ** 30 };

/**
 * @param {HTMLElement} main
 * @param {{ query: URLSearchParams, signal: AbortSignal }} view
 */
export function show(main, { query, signal }) {
  const act = (text, work, properties) => adminButton(text, async () => await work() && rules.show(), properties);
  const rules = list({
    name: 'History rules',
    query,
    signal,
    actions: [act('Add a rule', () => edit(NEW_RULE), { class: 'main' })],
    columns: [
      { title: 'Topic filter', cell: (rule) => make('div', {}, make('span', { class: 'mono' }, rule.filter), rule.chats === true && make('div', { class: 'soft' }, 'Chats'), qos0Note(rule), warnings(rule)) },
      { title: 'Kept for', is: 'brief', cell: (rule) => span(rule.for_s) },
      { title: 'Size', is: 'n', cell: (rule) => bytes(rule.bytes) },
      { title: 'Budget', is: 'n', cell: (rule) => bytes(rule.bytes_max) },
      { title: 'Daily quota', is: 'n', cell: (rule) => bytes(rule.user_bytes_per_day || null) },
      { title: 'Complete from', is: 'brief', cell: ({ complete_from_ms: ms }) => (ms === null ? '–' : moment(ms)) },
      { title: '', is: 'do', cell: (rule) => [
        act('Edit', () => edit(rule), { class: 'quiet', 'aria-label': `Edit ${rule.filter}` }),
        act('Remove', () => remove(rule), { class: 'quiet danger', 'aria-label': `Remove ${rule.filter}` }),
      ] },
    ],
    empty: 'There are no history rules.',
    load: async () => ({ rows: (await ask('history-rules', { signal })).rules }),
  });
  const about = make('p', { class: 'soft' }, 'A rule keeps the QoS 1 and 2 messages of a topic filter, and optionally those of QoS 0. Sizes are those of one copy. ',
    isAdmin() && make('a', { href: '#/messages' }, 'Browse a topic'));
  main.append(make('h1', {}, 'History'), about, rules.element);
}

/** @param {{ warnings: string[] }} item A rule or a sink. */
export function warnings(item) {
  return item.warnings.map((text) => make('div', { class: 'warn' }, `Warning: ${text}.`));
}

/** @param {{ qos0?: boolean }} item A rule or a sink. */
export function qos0Note(item) {
  return item.qos0 === true && make('div', { class: 'soft' }, 'With QoS 0 messages');
}

/**
 * Adds a rule, or changes its limits.
 * @param {Partial<Rule>} rule
 */
function edit({ filter, for_s: period, bytes_max: budget, user_bytes_per_day: quota = 0, qos0 = false, chats = false }) {
  const isNew = filter === undefined;
  return dialog({
    title: isNew ? 'Add a history rule' : `Edit the history rule ${filter}`,
    text: isNew
      ? 'It keeps the messages that are published from now on. Beyond its budget, the oldest are dropped early.'
      : make('p', { class: 'note warn' }, 'Lower limits delete the history beyond them permanently.'),
    fields: [
      isNew && field('Topic filter', { name: 'filter', required: true, autofocus: true, placeholder: 'chat/#' }),
      amount('Keep for', 'period', period, PERIODS),
      amount('Budget', 'budget', budget, SIZES),
      amount('Daily quota', 'quota', quota, SIZES),
      make('p', { class: 'soft' }, 'One user may add this much to each partition per day. 0 means no quota.'),
      tick('Also keep QoS 0 messages', { name: 'qos0', checked: qos0 }),
      tick('The topics are chats', { name: 'chats', checked: chats }),
      make('p', { class: 'soft' }, 'Chats get verified edits, notices of erasures and a quota, and refuse QoS 0. A cluster without ACL rules gets its first one.'),
    ],
    yes: isNew ? 'Add' : 'Save',
    submit: async (given) => {
      const exists = (await ask('history-rules')).rules.some((rule) => rule.filter === (filter ?? given.filter));
      // The request would replace that rule's limits, and might delete its history.
      if (isNew && exists) throw new Error('This filter has a rule already. Edit that one.');
      if (!isNew && !exists) throw new Error('This rule has been removed. To keep history again, add a new one.');
      const becomesChats = given.chats && !chats;
      const body = {
        for_s: amountOf(given, 'period'),
        bytes_max: amountOf(given, 'budget'),
        user_bytes_per_day: amountOf(given, 'quota') || (becomesChats ? undefined : 0),
        qos0: given.qos0,
        chats: given.chats === chats ? undefined : given.chats,
      };
      return askConfirming(path(one('history-rules', filter ?? given.filter), { close: becomesChats || null }), { method: 'PUT', body });
    },
  });
}

/** @param {Rule} rule */
function remove(rule) {
  return dialog({
    title: `Remove the history rule ${rule.filter}?`,
    text: `This permanently deletes its history${rule.bytes === null ? '' : ` (${bytes(rule.bytes)})`} on all nodes.`,
    yes: 'Remove',
    isDangerous: true,
    submit: () => askConfirming(one('history-rules', rule.filter), { method: 'DELETE' }),
  });
}
