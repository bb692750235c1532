// The history of one topic: its pages, one message in full, and erasure.

import { ask, one, query as path } from './api.js';
import { dialog } from './dialog.js';
import { button, make } from './dom.js';
import { list } from './list.js';
import { bytesOf, payload, showMessage } from './payload.js';
import { moment, span } from './words.js';

/** @typedef {{ topic: string, id: string, published_ms: number, sender: string | null, qos: number, payload?: string, payload_base64?: string }} Message */

/** Bytes of a payload in the table. */
const EXCERPT = 200;
const ERASURE = 'Erasure hides it at once, also from queues and retained messages, and then removes it from all disks. Backups, sinks and devices keep their copies.';

/**
 * @param {HTMLElement} main
 * @param {{ query: URLSearchParams, signal: AbortSignal }} view
 */
export function show(main, { query, signal }) {
  const erase = async (title, resource) => {
    const isErased = await dialog({ title, text: ERASURE, yes: 'Erase', isDangerous: true, submit: () => ask(resource, { method: 'DELETE' }) });
    if (isErased) await messages.show();
  };
  const eraseTopic = () => {
    const { topic } = messages.search;
    if (!topic) throw new Error('Enter a topic first.');
    return erase(`Erase the whole history of ${topic}?`, one('messages', topic));
  };
  const messages = list({
    name: 'Messages',
    query,
    signal,
    find: [{ name: 'topic', label: 'Topic', placeholder: 'chat/42' }, { name: 'from', label: 'From, oldest first', type: 'datetime-local' }],
    actions: [button('Erase the topic', eraseTopic, { class: 'danger' })],
    columns: [
      { title: 'Id', is: 'brief', cell: (message) => button(message.id, () => look(message), { class: 'quiet mono' }) },
      { title: 'Published', is: 'brief', cell: published },
      { title: 'Sender', cell: ({ sender }) => sender ?? '–' },
      { title: 'Payload', is: 'wide', cell: (message) => make('samp', {}, excerpt(message)) },
      { title: '', is: 'do', cell: ({ topic, id }) => button('Erase', () => erase(`Erase message ${id} of ${topic}?`, one(one('messages', topic), id)), {
        class: 'quiet danger', 'aria-label': `Erase ${id}`,
      }) },
    ],
    empty: 'Enter a topic, without wildcards.',
    hint: 'The history has no such messages.',
    load,
  });
  main.append(make('h1', {}, 'History of a topic'), messages.element);
}

/**
 * Loads the newest messages first, or the oldest from a time on.
 * @param {{ topic: string, from: string }} search
 * @param {string | null} next
 * @param {number} limit
 * @param {AbortSignal} signal
 */
async function load({ topic, from }, next, limit, signal) {
  if (!topic) return { rows: [] };
  const start = from ? { from: Math.max(0, new Date(from).getTime()), after: next } : { before: next };
  const page = await ask(path(one('messages', topic), { limit, ...start }), { signal });
  const warning = page.gap && `Messages before ${moment(page.complete_from_ms)} may be missing from history.`;
  return { rows: page.messages.map((message) => ({ ...message, topic })), next: page.next, warning };
}

/** @param {Message} message */
function published(message) {
  return new Date(Number(message.published_ms)).toLocaleString([], { dateStyle: 'medium', timeStyle: 'medium' });
}

/** @param {Message} message */
function excerpt(message) {
  const content = bytesOf(message);
  const { kind, text } = payload(content, content.length, EXCERPT);
  return `${kind === 'hex' ? '(hex) ' : ''}${text}`;
}

/** @param {Message} message */
function look(message) {
  return showMessage(message.topic, [
    ['Id', message.id], ['Published', published(message)], ['Sender', message.sender ?? '–'], ['QoS', `${message.qos}${message.retain ? ', retained' : ''}`],
    message.expiry_s !== undefined && ['Expires', `${span(message.expiry_s)} after publication`],
    message.content_type && ['Content type', message.content_type],
    message.response_topic && ['Response topic', message.response_topic],
    ...(message.user_properties ?? []).map(([name, value]) => ['User property', `${name}: ${value}`]),
  ], bytesOf(message));
}
