// Requests to service.py, and what the browser remembers: the library's store, the user, the names of groups, and drafts.

import { indexedDbStore, memoryStore } from '@magpiemq/chat';
import { TRY_AGAIN } from './problems.js';

// Without HTTPS, browsers have no Web Locks.
export const store = navigator.locks ? indexedDbStore() : memoryStore();

export async function ask(method, path, body) {
  const options = { method, headers: { 'Content-Type': 'application/json' }, body: body && JSON.stringify(body) };
  const answer = await fetch(path, options).catch(() => Promise.reject(new Error('there is no connection')));
  const content = await answer.json().catch(() => ({}));
  // The cookie has expired. The library's store keeps the unsent messages for the next login.
  if (answer.status === 401) await switchUser(undefined, 'Your login has expired.');
  // Another device has ended the login, so this one may be in the wrong hands.
  if (answer.status === 410) await forgetUser('This device has been logged out.');
  if (!answer.ok) throw new Error((answer.status < 500 && content.error) || TRY_AGAIN);
  return content;
}

/** Undefined before the login. */
export const me = localStorage.user;

/** Each tab of the browser follows a login or a logout. The login shows `farewell`. This never resolves, so the caller's form stays busy. */
export function switchUser(user, farewell = '') {
  if (user) localStorage.user = user;
  else localStorage.removeItem('user');
  sessionStorage.farewell = farewell;
  location.reload();
  return new Promise(() => {});
}
addEventListener('storage', () => localStorage.user !== me && location.reload());

/** Deletes all that the browser has stored. */
export async function forgetChats() {
  dispatchEvent(new Event('logout'));
  await store.clear();
  localStorage.clear();
  history.replaceState(null, '', '/');
}

export async function forgetUser(farewell) {
  await forgetChats();
  await switchUser(undefined, farewell);
}

export const recall = (name) => JSON.parse(localStorage.getItem(`${me}/${name}`));

/** Returns false if the browser has no space for it. */
export function remember(name, value) {
  try {
    if (value) localStorage.setItem(`${me}/${name}`, JSON.stringify(value));
    else localStorage.removeItem(`${me}/${name}`);
    return true;
  } catch {
    return false;
  }
}

let names = recall('names') ?? {};
const asked = new Set();

/** A group is `chat/42`, and a one-to-one chat is `chat/anna:ben`. */
export const isGroup = (topic) => !topic.includes(':');

/** The path of a chat at the service. */
export const pathOf = (topic) => `/api/chats/${topic.slice('chat/'.length)}`;

export const nameOf = (topic) => (isGroup(topic) ? (names[topic] ?? 'Group') : (topic.split(/[/:]/).slice(1).find((name) => name !== me) ?? me));

/** The remembered names serve until this has fetched the current ones. It then resolves with true. */
export async function learnNames(topics) {
  const unknown = topics.filter((topic) => isGroup(topic) && !asked.has(topic));
  if (unknown.length === 0) return false;
  unknown.forEach((topic) => asked.add(topic));
  try {
    names = { ...names, ...(await ask('GET', '/api/names')) };
    remember('names', names);
    return true;
  } catch {
    unknown.forEach((topic) => asked.delete(topic));
    return false;
  }
}
