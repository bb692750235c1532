// The frame of the dashboard: the menu, which view is shown, and how the cluster is.

import { ask, every, hasToken, signOut } from './api.js';
import { dialog } from './dialog.js';
import { make, wrong } from './dom.js';
import { isAdmin, signIn } from './login.js';
import { some } from './words.js';
import * as bans from './bans.js';
import * as client from './client.js';
import * as clients from './clients.js';
import * as groups from './groups.js';
import * as history from './history.js';
import * as keys from './keys.js';
import * as letters from './letters.js';
import * as messages from './messages.js';
import * as overview from './overview.js';
import * as retained from './retained.js';
import * as rules from './rules.js';
import * as sessions from './sessions.js';
import * as settings from './settings.js';
import * as shares from './shares.js';
import * as sinks from './sinks.js';
import * as subscriptions from './subscriptions.js';
import * as tester from './tester.js';
import * as top from './top.js';
import * as topics from './topics.js';
import * as trace from './trace.js';
import * as tree from './tree.js';
import * as user from './user.js';
import * as users from './users.js';

/** Each has `show(main, { id, query, signal })`, which fills the page until `signal`. */
const VIEWS = { overview, top, settings, clients, client, subscriptions, topics, retained, sessions, history, messages, shares, sinks, letters, user, users, groups, rules, bans, keys, tree, trace, tester };
const ADMIN_VIEWS = ['keys', 'letters', 'messages', 'sinks', 'tree'];
const MENU = [
  [null, [['overview', 'Overview'], ['top', 'Top users'], ['settings', 'Settings']]],
  ['Messaging', [
    ['clients', 'Clients'], ['subscriptions', 'Subscriptions'], ['shares', 'Share groups'], ['topics', 'Topics'], ['retained', 'Retained messages'], ['sessions', 'Sessions'],
    ['history', 'History'], ['sinks', 'Sinks'],
  ]],
  ['Access control', [['users', 'Users'], ['groups', 'Groups'], ['rules', 'ACL rules'], ['bans', 'Bans'], ['keys', 'API keys']]],
  ['Tools', [['tree', 'Topic tree'], ['trace', 'Trace'], ['tester', 'Test client']]],
];
/** Where the view of one thing belongs. */
const OF = { client: 'clients', user: 'users', messages: 'history', letters: 'shares' };
const LOOK_EVERY_MS = 4000;
/** After this time without a response, the last verdict is withdrawn. */
const LATE_AFTER_MS = 2000;
const RETRY_MS = 2000;

const [main, menu, views, health, where, who, forget] = ['main', 'menu', 'views', 'health', 'where', 'who', 'forget'].map((id) => document.getElementById(id));
let shown = null;

const isPermitted = (view) => isAdmin() || !ADMIN_VIEWS.includes(view);

/** The address is `#/view/id?search`. */
async function go() {
  const [path, search] = location.hash.replace(/^#\/?/, '').split('?');
  const [name, id] = path.split('/');
  const view = Object.hasOwn(VIEWS, name) && isPermitted(name) ? name : 'overview';
  shown?.abort();
  shown = new AbortController();
  const { signal } = shown;
  views.classList.remove('open');
  menu.setAttribute('aria-expanded', 'false');
  for (const link of views.querySelectorAll('a')) {
    if (link.hash === `#/${OF[view] ?? view}`) link.setAttribute('aria-current', 'page');
    else link.removeAttribute('aria-current');
  }
  main.replaceChildren();
  try {
    await VIEWS[view].show(main, { id: decodeURIComponent(id ?? ''), query: new URLSearchParams(search), signal });
  } catch (error) {
    if (!signal.aborted) main.append(wrong(error));
  }
  const title = main.querySelector('h1')?.textContent;
  if (!signal.aborted) document.title = title ? `${title} · MagpieMQ` : 'MagpieMQ';
}

async function look() {
  let hasResponded = false;
  // The alarms also wait for the other nodes.
  const late = setTimeout(() => (hasResponded ? showHealth('Checking …', 'warn') : showHealth('Not responding', 'bad', true)), LATE_AFTER_MS);
  try {
    const asked = ask('status').finally(() => { hasResponded = true; });
    const [status, { alarms, missing }] = await Promise.all([asked, ask('alarms')]);
    const isCritical = alarms.some((alarm) => alarm.severity === 'critical');
    const wrongs = alarms.length + missing.filter(({ node }) => !alarms.some((alarm) => alarm.node === node)).length;
    showHealth(wrongs ? some(wrongs, 'problem') : 'Healthy', isCritical ? 'bad' : wrongs ? 'warn' : 'good');
    where.textContent = `served by ${status.node_name}, version ${status.version}`;
    where.title = status.cluster_id ? `Cluster ${status.cluster_id}` : '';
  } catch {
    showHealth('Unreachable', 'bad', true);
  }
  clearTimeout(late);
}

/**
 * @param {string} text
 * @param {string} style
 * @param {boolean} isStale Whether the page cannot update its facts.
 */
function showHealth(text, style, isStale = false) {
  // A screen reader announces every replacement.
  if (health.textContent !== text) health.textContent = text;
  health.className = `badge ${style}`;
  health.hidden = false;
  main.classList.toggle('stale', isStale);
}

async function start() {
  let identity;
  try {
    identity = await signIn();
  } catch (error) {
    main.replaceChildren(wrong(error));
    setTimeout(start, RETRY_MS);
    return;
  }
  who.textContent = identity.name === null ? '' : `${identity.name} (${isAdmin() ? 'admin' : 'read-only'})`;
  forget.hidden = !hasToken();
  for (const [group, entries] of MENU) {
    if (group) views.append(make('b', {}, group));
    views.append(...entries.filter(([view]) => isPermitted(view)).map(([view, text]) => make('a', { href: `#/${view}` }, text)));
  }
  window.addEventListener('hashchange', () => {
    go();
    main.focus();
  });
  go();
  every(LOOK_EVERY_MS, new AbortController().signal, look);
}

menu.addEventListener('click', () => menu.setAttribute('aria-expanded', String(views.classList.toggle('open'))));
document.querySelector('.skip').addEventListener('click', (event) => {
  event.preventDefault(); // The address says which view is shown.
  main.focus();
});
forget.addEventListener('click', signOut);
// What a button does may fail outside of a dialog, too. A plain Error is a sentence for people; others are faults of the page, and stay in the console.
window.addEventListener('unhandledrejection', (event) => {
  if (event.reason?.name !== 'Error') return;
  event.preventDefault();
  dialog({ title: 'The action failed', text: wrong(event.reason), yes: 'Close', isOnlyShown: true });
});
main.replaceChildren(); // All scripts have loaded.
start();
