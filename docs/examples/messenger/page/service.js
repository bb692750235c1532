// Requests to service.py, and what the browser remembers: the library's store, the user, the names of groups, and drafts.

import { indexedDbStore, memoryStore } from '@magpiemq/chat';

// Without HTTPS, browsers have no Web Locks.
export const store = navigator.locks ? indexedDbStore() : memoryStore();

export async function ask(method, path, body) {
  const options = { method, headers: { 'Content-Type': 'application/json' }, body: body && JSON.stringify(body) };
  const answer = await fetch(path, options).catch(() => Promise.reject(new Error('there is no connection')));
  const content = await answer.json().catch(() => ({}));
  // The cookie has expired. The library's store keeps the unsent messages for the next login.
  if (answer.status === 401) switchUser(undefined);
  // Another device has ended the login, so this one may be in the wrong hands.
  if (answer.status === 410) await forgetUser();
  if (!answer.ok) throw new Error(content.error ?? answer.statusText);
  return content;
}

/** Undefined before the login. */
export const me = localStorage.user;

/** Each tab of the browser follows a login or a logout. */
export function switchUser(user) {
  if (user) localStorage.user = user;
  else localStorage.removeItem('user');
  location.reload();
}
addEventListener('storage', () => localStorage.user !== me && location.reload());

/** Deletes all that the browser has stored, and shows the login. */
export async function forgetUser() {
  dispatchEvent(new Event('logout'));
  await store.clear();
  localStorage.clear();
  history.replaceState(null, '', '/');
  switchUser(undefined);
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
