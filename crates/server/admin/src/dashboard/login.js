// The login, and what the scope of its key permits. The node enforces the scope; the page only hides what would be refused.

import { ask, keepToken, wasRefused } from './api.js';
import { dialog } from './dialog.js';
import { button, field, make } from './dom.js';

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
  const notice = wasRefused() ? 'You were signed out: the key has expired or was revoked.' : null;
  try {
    if (!notice) identity = await identify();
  } catch (error) {
    if (error.status !== 401 && error.status !== 403) throw error;
  }
  // A browser closes any dialog at the second Escape.
  while (!identity) identity = await askForKey(notice);
  return identity;
}

/** @param {string | null} notice */
function askForKey(notice) {
  return dialog({
    title: 'Sign in',
    text: [notice && make('p', { class: 'note warn' }, notice), 'Enter an API key with the scope read or admin, or the API token. The page keeps it until this tab is closed.'],
    fields: [field('API key or token', { name: 'token', type: 'password', required: true, autofocus: true })],
    yes: 'Sign in',
    isNeeded: true,
    submit: async (given) => {
      const token = given.token.trim();
      const found = await identify(token);
      keepToken(token);
      return found;
    },
  });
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
