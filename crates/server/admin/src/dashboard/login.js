// The login, and what the scope of its key permits. The node enforces the scope; the page only hides what would be refused.

import { ask, keepToken, wasRefused } from './api.js';
import { dialog } from './dialog.js';
import { button, field, make, wrong } from './dom.js';
import { beginSignOn, findProvider, finishSignOn } from './sso.js';

/** @typedef {{ name: string | null, scope: string }} Identity The name is null for the API token. */

/** The other scopes cannot read the status or any list. */
const SCOPES = ['read', 'admin'];

/** @type {Identity | null} */
let identity = null;

/**
 * Resolves when the page has a usable key or needs none. Rejects if the node cannot be asked.
 * @returns {Promise<Identity>}
 */
export async function signIn() {
  let notice = wasRefused() ? 'You were signed out: the key or token has expired or was revoked.' : null;
  try {
    const token = await finishSignOn();
    if (token) return await use(token);
  } catch (error) {
    notice = error.message;
  }
  try {
    if (!notice) identity = await identify();
  } catch (error) {
    if (error.status !== 401 && error.status !== 403) throw error;
  }
  // A browser closes any dialog at the second Escape.
  while (!identity) identity = await askForKey(notice, await findProvider());
  return identity;
}

/**
 * @param {string | null} notice
 * @param {import('./sso.js').Provider | null} provider
 */
function askForKey(notice, provider) {
  const signOn = provider && (provider.error ?? signOnButton(provider));
  return dialog({
    title: 'Sign in',
    text: [notice && make('p', { class: 'note warn' }, notice), signOn, 'Enter an API key with the scope read or admin, or the API token. The page keeps it until this tab is closed.'],
    fields: [field('API key or token', { name: 'token', type: 'password', required: true, autofocus: true })],
    yes: 'Sign in',
    isNeeded: true,
    submit: (given) => use(given.token.trim()),
  });
}

/** @param {import('./sso.js').Provider} provider */
function signOnButton(provider) {
  const failure = make('div', {});
  const begin = () => beginSignOn(provider).catch((error) => failure.replaceChildren(wrong(error)));
  return make('div', {}, make('p', {}, button('Use single sign-on', begin)), failure);
}

/**
 * Keeps a token that the node accepts.
 * @param {string} token
 * @returns {Promise<Identity>}
 */
async function use(token) {
  identity = await identify(token);
  keepToken(token);
  return identity;
}

/**
 * @param {string} [token] By default, the one that the page has kept.
 * @returns {Promise<Identity>}
 */
async function identify(token) {
  const found = await ask('whoami', { token, isLogin: true });
  if (SCOPES.includes(found.scope)) return found;
  throw Object.assign(new Error(`The key ${found.name} has the scope ${found.scope}. The dashboard needs read or admin.`), { status: 403 });
}

/** @returns {boolean} Whether the key may make changes and see payloads. */
export function isAdmin() {
  return identity.scope === 'admin';
}

/** @returns {string | null} The name of the key in use. */
export function keyName() {
  return identity.name;
}

/**
 * A button that only the scope admin gets.
 * @param {string} text
 * @param {() => unknown} press
 * @param {object} [properties]
 * @returns {HTMLElement | null}
 */
export function adminButton(text, press, properties) {
  return isAdmin() ? button(text, press, properties) : null;
}
