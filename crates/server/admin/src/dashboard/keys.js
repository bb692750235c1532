// API keys: the list, adding one, and revoking one.

import { ask, hasToken, one, query as path } from './api.js';
import { askConfirming, dialog } from './dialog.js';
import { button, field, make } from './dom.js';
import { list, searching } from './list.js';
import { keyName } from './login.js';
import { visible } from './unseen.js';
import { moment } from './words.js';

/** @typedef {{ name: string, scope: string, topics: string[], created_ms: number, expires_ms: number | null, expired: boolean }} Key */

const SCOPES = [
  ['read', 'read: monitoring and this dashboard'], ['publish', 'publish: messages by HTTP'], ['backend', 'backend: publish, devices and groups'],
  ['backup', 'backup: download backups of all data'], ['admin', 'admin: everything'],
];
const DAY_S = 86_400;
const LIFETIMES = [['', 'never'], ...[1, 7, 30, 90, 365].map((days) => [String(days * DAY_S), days === 1 ? 'in 1 day' : `in ${days} days`])];

/**
 * @param {HTMLElement} main
 * @param {{ query: URLSearchParams, signal: AbortSignal }} view
 */
export function show(main, { query, signal }) {
  const keys = list({
    name: 'API keys',
    query,
    signal,
    find: [{ name: 'search', label: 'Name contains' }],
    actions: [button('Add a key', async () => await add() && keys.show(), { class: 'main' })],
    columns: [
      { title: 'Name', cell: ({ name }) => [name, ' ', name === keyName() ? make('span', { class: 'soft' }, '(signed in)') : null] },
      { title: 'Scope', is: 'brief', cell: ({ scope }) => scope },
      { title: 'Topics', cell: ({ scope, topics }) => (scope === 'publish' ? make('span', { class: 'mono' }, topics.map(visible).join(', ') || '#') : '–') },
      { title: 'Created', is: 'brief', cell: (key) => moment(key.created_ms) },
      { title: 'Expires', is: 'brief', cell: expires },
      { title: '', is: 'do', cell: ({ name }) => button('Revoke', async () => await revoke(name) && keys.show(), { class: 'quiet danger', 'aria-label': `Revoke ${name}` }) },
    ],
    empty: 'There are no API keys.',
    load: ({ search }, after, limit, until) => searching(search, (key) => [key.name], (key) => key.name, after, limit, async (from, most) => {
      const page = await ask(path('api-keys', { after: from, limit: most }), { signal: until });
      return { rows: page.keys, next: page.next };
    }),
  });
  main.append(make('h1', {}, 'API keys'), make('p', { class: 'soft' }, 'A key gives a program or a person access to the HTTP API, limited to its scope.'), keys.element);
}

/** @param {Key} key */
function expires(key) {
  if (key.expires_ms === null) return 'never';
  return key.expired ? make('span', { class: 'bad' }, `expired ${moment(key.expires_ms)}`) : moment(key.expires_ms);
}

/** @returns {Promise<boolean>} Whether a key was added. */
async function add() {
  const topics = field('Topic filters', { name: 'topics', lines: 3, 'data-names': true, placeholder: 'chat/#', hint: 'One per line. Leave it empty to allow all topics.' });
  topics.hidden = true;
  const added = await dialog({
    title: 'Add an API key',
    text: !hasToken() && 'Once the cluster has a key, this dashboard needs one too, unless the node has trust_loopback. Add one with the scope admin first.',
    fields: [
      field('Name', { name: 'name', required: true, maxlength: 64, autofocus: true, hint: 'Letters, digits, ".", "_" and "-". The audit log shows it.' }),
      field('Scope', { name: 'scope', change: (event) => { topics.hidden = event.target.value !== 'publish'; } }, SCOPES),
      topics,
      field('Expires', { name: 'lifetime' }, LIFETIMES),
    ],
    yes: 'Add',
    // Without the response, a key would exist that nobody has seen.
    waits: true,
    submit: ({ name, scope, topics: lines, lifetime }) => ask('api-keys', {
      method: 'POST',
      body: {
        name: name.trim(),
        scope,
        topics: scope === 'publish' ? lines.split('\n').filter(Boolean) : undefined,
        for_s: lifetime ? Number(lifetime) : undefined,
      },
    }),
  });
  if (added) await reveal(added);
  return Boolean(added);
}

/** @param {Key & { key: string }} added */
function reveal({ name, key }) {
  const shown = field('Key', { value: key, lines: 2, readonly: true, class: 'mono', focus: (event) => event.target.select() });
  const outcome = make('span', { class: 'soft', role: 'status' });
  const copy = async () => {
    shown.querySelector('textarea').select();
    // Without HTTPS, a browser has no clipboard API.
    const isCopied = await navigator.clipboard?.writeText(key).then(() => true, () => false) || document.execCommand('copy');
    outcome.textContent = isCopied ? 'Copied.' : 'Copy the selected text.';
  };
  return dialog({
    title: `API key ${name}`,
    text: make('p', { class: 'note warn' }, 'Copy the key now. The cluster stores only its hash, so it cannot be shown again.'),
    fields: [shown, make('div', { class: 'row middle' }, button('Copy', copy), outcome)],
    yes: 'Done',
    isNeeded: true,
  });
}

/** @param {string} name */
function revoke(name) {
  return dialog({
    title: `Revoke ${name}?`,
    text: ['All nodes refuse the key within a second. This cannot be undone.', name === keyName() && make('p', { class: 'note warn' }, 'You are signed in with this key, and will be signed out.')],
    yes: 'Revoke',
    isDangerous: true,
    submit: () => askConfirming(one('api-keys', name), { method: 'DELETE' }),
  });
}
