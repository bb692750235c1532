// Questions to the node that the page comes from. The API key or token is kept for this tab only.

import { parse } from './json.js';

const KEPT = 'magpie-token';
const REFUSED = 'magpie-refused';
/** Longer than the node takes for anything. */
const ANSWER_WITHIN_MS = 20_000;
const REFRESH_MS = 5000;
/** What `magpie ctl` has for a request, by its method and its path without the name. */
const COMMANDS = {
  'GET clients/subscriptions': 'clients show NAME', 'DELETE clients': 'kick NAME',
  'GET sessions': 'sessions show NAME', 'DELETE sessions': 'sessions delete NAME',
  'DELETE retained': 'retained clear NAME',
  'GET users/devices': 'user devices NAME', 'POST users': 'user add NAME', 'DELETE users': 'user remove NAME',
  'PUT users/password': 'user passwd NAME', 'PUT users/superuser': 'user superuser NAME true|false',
  'GET users/removal/preview': 'user remove NAME', 'GET users/memberships': 'membership list --user NAME', 'DELETE api-keys': 'api-key remove NAME',
  'PUT history-rules': 'history set NAME', 'DELETE history-rules': 'history remove NAME', 'GET messages': 'history show NAME', 'DELETE messages': 'erasure topic NAME',
};

/** What the node answers to a path below `/api/v1/`; `null` if there is nothing to say. Throws an Error with a sentence for people. */
export async function ask(path, { signal, ...options } = {}) {
  const answer = await send(path, { ...options, signal: AbortSignal.any([signal, AbortSignal.timeout(ANSWER_WITHIN_MS)].filter(Boolean)) });
  const told = await answer.text();
  return told ? parse(told) : null;
}

/** Starts a request whose response is a stream of lines. Resolves to an iterator of the batches in which they arrive. */
export async function lines(path, signal) {
  const reader = (await send(path, { signal })).body.pipeThrough(new TextDecoderStream()).getReader();
  const read = () => reader.read().catch(() => Promise.reject(new Error('The connection to the node was lost.')));
  return (async function* batches() {
    let rest = '';
    for (let chunk = await read(); !chunk.done; chunk = await read()) {
      const whole = (rest + chunk.value).split('\n');
      rest = whole.pop();
      if (whole.length) yield whole;
    }
  })();
}

/** Returns a successful response. Outside the login, a 401 signs out. */
async function send(path, { method = 'GET', body, signal, token = sessionStorage.getItem(KEPT), isLogin = false }) {
  refuseDots(method, path);
  const headers = { 'magpie-dashboard': '1' };
  if (token !== null) headers.authorization = `Basic ${base64(`dashboard:${token}`)}`;
  if (body !== undefined) headers['content-type'] = 'application/json';
  const answer = await reach(`api/v1/${path}`, { method, headers, signal, body: body === undefined ? undefined : JSON.stringify(body) });
  if (answer.ok) return answer;
  // A page without a credential has just added the cluster's first key if it shows a dialog. The key must stay visible.
  if (answer.status === 401 && !isLogin && (token !== null || !document.querySelector('dialog[open]'))) {
    if (token !== null) sessionStorage.setItem(REFUSED, '1');
    signOut();
  }
  // Only for a token of single sign-on, which is a JWT, does the node know more.
  const isUnknown = answer.status === 401 && !token?.startsWith('ey');
  const why = isUnknown ? 'This key or token is unknown, expired or revoked.' : sentence(await answer.text());
  throw Object.assign(new Error(why ?? `The node refused the request with status ${answer.status}.`), { status: answer.status });
}

/** A browser takes `.` and `..` out of a path, also if they are escaped: the request would go to another route. */
function refuseDots(method, path) {
  const [kind, name, ...rest] = path.split('?')[0].split('/');
  if (name !== '.' && name !== '..') return;
  const command = COMMANDS[`${method} ${[kind, ...rest].join('/')}`]?.replace('NAME', `"${name}"`) ?? '--help';
  throw Object.assign(new Error(`A browser cannot send this name. Use: magpie ctl ${command}`), { isUnsendable: true });
}

async function reach(url, request) {
  try {
    return await fetch(url, request);
  } catch (error) {
    if (error.name === 'AbortError') throw error;
    const doubt = request.method === 'GET' ? '' : ' The change may have been made.';
    throw new Error(`This node is unreachable.${doubt} Open the dashboard of another node.`);
  }
}

function sentence(told) {
  try {
    const { error } = JSON.parse(told);
    return error ? `${error[0].toUpperCase()}${error.slice(1)}${/[.!?]$/.test(error) ? '' : '.'}` : null;
  } catch {
    return null;
  }
}

export function keepToken(token) {
  sessionStorage.setItem(KEPT, token);
}

/** Whether the page was signed out because its key was refused. Returns true only once. */
export function wasRefused() {
  const was = sessionStorage.getItem(REFUSED) !== null;
  sessionStorage.removeItem(REFUSED);
  return was;
}

export function hasToken() {
  return sessionStorage.getItem(KEPT) !== null;
}

/** The reload removes everything that was read with the key, and shows the login. */
export function signOut() {
  sessionStorage.removeItem(KEPT);
  location.reload();
}

function base64(text) {
  return btoa(String.fromCharCode(...new TextEncoder().encode(text)));
}

/** The path of one thing, whose name may have any character. */
export function one(kind, name) {
  return `${kind}/${encodeURIComponent(name)}`;
}

/** A path with what is asked for; empty values are left out. */
export function query(path, parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value !== '' && value !== null && value !== undefined);
  return given.length ? `${path}?${new URLSearchParams(given)}` : path;
}

/** Does something now and again until `signal`, but not while nobody looks. */
export async function every(milliseconds, signal, work) {
  while (!signal.aborted) {
    if (!document.hidden) await work();
    await new Promise((resolve) => setTimeout(resolve, milliseconds));
  }
}

/**
 * Repeats the loading of a view that has just been loaded. A refresh under a dialog would replace the button that the focus returns to.
 * @param {AbortSignal} signal
 * @param {() => Promise<void>} load
 */
export function keepFresh(signal, load) {
  setTimeout(() => every(REFRESH_MS, signal, () => document.querySelector('dialog[open]') || load()), REFRESH_MS);
}
