// Who may publish and subscribe where. Before each change the page says who would lose what.

import { ask, one, query as path } from './api.js';
import { dialog } from './dialog.js';
import { button, field, make } from './dom.js';
import { list, searching } from './list.js';
import { adminButton } from './login.js';
import { losers, uncounted } from './preview.js';
import { visible, visibleTarget } from './unseen.js';
import { LOCKOUT } from './users.js';
import { count, some } from './words.js';

/** Rules that are read at once when one is searched for. */
const READ = 5000;
const EFFECTS = [['allow', 'allow'], ['deny', 'deny']];
const ACTIONS = [['all', 'publish and subscribe'], ['publish', 'publish'], ['subscribe', 'subscribe'], ['history', 'read history']];
const WHO = [['everybody', 'all clients'], ['anonymous', 'anonymous clients'], ['user', 'one user'], ['client', 'one client id'],
  ['user-prefix', 'user names that start with'], ['client-prefix', 'client ids that start with']];
const UNNAMED = ['everybody', 'anonymous'];
const LOSES = { connection: 'is disconnected and cannot reconnect', subscription: 'is disconnected because a subscription is no longer allowed', publishing: 'can no longer publish to some or all of these topics' };

export function show(main, { query, signal }) {
  const about = make('p', { class: 'soft' });
  const rules = list({
    name: 'ACL rules',
    query,
    signal,
    find: [{ name: 'text', label: 'Subject or topic filter contains' }],
    actions: [button('Check access', explain), adminButton('Add a rule', () => edit(null), { class: 'main' })],
    columns: [
      { title: 'Rule', cell: ({ id }) => id },
      { title: 'Effect', cell: ({ effect }) => make('span', { class: effect === 'deny' ? 'bad' : 'good' }, effect) },
      { title: 'Action', cell: ({ action }) => (action === 'all' ? ACTIONS[0][1] : action) },
      { title: 'Subject', cell: (rule) => visibleTarget(subject(rule)) },
      { title: 'Topic filter', cell: ({ pattern }) => make('span', { class: 'mono' }, pattern) },
      { title: '', is: 'do', cell: (rule) => [
        adminButton('Edit', () => edit(rule), { class: 'quiet', 'aria-label': `Edit rule ${rule.id}` }),
        adminButton('Remove', () => remove(rule), { class: 'quiet danger', 'aria-label': `Remove rule ${rule.id}` }),
      ] },
    ],
    empty: 'There are no ACL rules, so all access is allowed. Once a rule exists, access is denied by default.',
    load: async ({ text }, after, limit, until) => {
      const load = async (from, most) => {
        const page = await ask(path('acl', { after: from, limit: most }), { signal: until });
        about.textContent = page.total ? 'Access is denied by default. Deny rules take precedence over allow rules.' : '';
        return { rows: page.rules, next: page.next, total: page.total };
      };
      return searching(text, (rule) => [subject(rule), rule.pattern], (rule) => rule.id, after, limit, load, READ);
    },
  });

  /** Adds a rule, or puts a new one in the place of an old one. */
  async function edit(old) {
    const [kind, name] = /^([^:]*):?(.*)$/s.exec(old ? subject(old) : 'everybody').slice(1);
    const named = field('User name or client id', { name: 'name', value: name });
    const show = () => {
      named.hidden = UNNAMED.includes(who.querySelector('select').value);
    };
    const who = field('Subject', { name: 'kind', value: kind, change: show }, WHO);
    show();
    const rule = await dialog({
      title: old ? `Edit rule ${old.id}` : 'Add a rule',
      fields: [
        field('Effect', { name: 'effect', value: old?.effect }, EFFECTS), field('Action', { name: 'action', value: old?.action }, ACTIONS), who, named,
        field('Topic filter', { name: 'pattern', required: true, value: old?.pattern, placeholder: 'chat/%u/#', hint: '%u stands for the user name, %c for the client id.' }),
      ],
      yes: 'Preview',
      submit: async (given) => {
        const { effect, action, pattern } = given;
        const body = { effect, action, pattern, who: UNNAMED.includes(given.kind) ? given.kind : `${given.kind}:${given.name}` };
        return { body, preview: await foresee([body], old ? [old.id] : []) };
      },
    });
    if (!rule) return;
    const replace = () => ask(old ? one('acl', old.id) : 'acl', { method: old ? 'PUT' : 'POST', body: rule.body });
    await confirm(old ? `Change rule ${old.id}?` : 'Add the rule?', old ? 'Change the rule' : 'Add the rule', rule.preview, replace);
  }

  async function remove(rule) {
    const preview = await foresee([], [rule.id]);
    await confirm(`Remove rule ${rule.id}?`, 'Remove the rule', preview, () => ask(path(one('acl', rule.id), { open: preview.opens || null }), { method: 'DELETE' }));
  }

  async function confirm(title, yes, preview, submit) {
    if (await dialog({ title, text: consequences(preview), yes, isDangerous: preview.losing + preview.away.losing > 0 || preview.closes || preview.opens, submit })) await rules.show();
  }

  main.append(make('h1', {}, 'ACL rules'), about, rules.element);
}

/** The clients of a rule, as `ctl acl list` shows them. */
function subject({ who, prefix }) {
  return prefix ? who.replace(':', '-prefix:') : who;
}

function foresee(add, removed) {
  return ask('acl/preview?nodes=all', { method: 'POST', body: { add, remove: removed } });
}

/** What a change would do, in words. */
function consequences({ closes, opens, locks_out_anonymous: locksOut, connected, losing, clients, away, missing }) {
  return [
    closes ? 'This is the first rule: from now on, access is denied unless a rule allows it.' : null,
    locksOut ? make('p', { class: 'note warn' }, LOCKOUT) : null,
    opens ? 'This is the last rule: without it, all access is allowed.' : null,
    losing ? `${count(losing)} of ${some(connected, 'connected client')} would lose access:` : `Of ${some(connected, 'connected client')}, none would lose access.`,
    losers(clients, losing, ({ loses, filter }) => LOSES[loses] + (filter ? `: ${filter}` : '')),
    away.losing ? `Of ${some(away.checked, 'offline client')}, ${count(away.losing)} would lose access to a subscription and its queued messages on reconnect:` : null,
    losers(away.clients, away.losing, ({ filter }) => filter),
    away.complete ? null : make('p', { class: 'note warn' }, 'Not all offline clients were checked.'),
    ...uncounted(missing),
  ];
}

/** Whether somebody may do something, and which rules say so. */
function explain() {
  const told = make('div', { 'aria-live': 'polite' });
  const fields = [
    field('Action', { name: 'action' }, ACTIONS.slice(1)), field('Topic', { name: 'topic', required: true }), field('User name', { name: 'user' }), field('Client id', { name: 'client' }), told,
  ];
  // The last answer is not about the new question.
  for (const part of fields) part.addEventListener('input', () => told.replaceChildren());
  return dialog({
    title: 'Check access',
    fields,
    yes: 'Check',
    stays: true,
    submit: async (given) => {
      told.replaceChildren();
      const answer = await ask(path('explain', given));
      const settled = answer.rules.map((rule) => make('li', {}, `Rule ${rule.id}: ${rule.effect} ${visibleTarget(subject(rule))} ${visible(rule.pattern)}`));
      const groups = (answer.memberships ?? []).map(({ filter, publish }) => make('li', {}, `Member of ${visible(filter)}${publish ? ', may publish' : ''}`));
      told.replaceChildren(make('div', { class: `note ${answer.allowed ? 'good' : 'bad'}` }, make('span', {}, `${answer.allowed ? 'Allowed' : 'Denied'}: ${answer.why}.`), make('ul', {}, settled, groups)));
    },
  });
}
