// Topics with a retained message, which everybody gets who subscribes.

import { ask, one, query as path } from './api.js';
import { linkTo } from './clients.js';
import { dialog } from './dialog.js';
import { facts, make } from './dom.js';
import { list, searching } from './list.js';
import { adminButton } from './login.js';
import { receiversOf } from './topics.js';
import { bytes, moment, payload, span } from './words.js';

export function show(main, { query, signal }) {
  const topics = list({
    name: 'Retained messages',
    query,
    signal,
    find: [{ name: 'search', label: 'Topic contains' }, { name: 'filter', label: 'Topic or filter', placeholder: 'chat/+/status' }],
    columns: [
      { title: 'Topic', cell: ({ topic }) => adminButton(topic, () => look(topic), { class: 'quiet mono' }) ?? make('span', { class: 'mono' }, topic) },
      { title: 'Publisher', cell: ({ publisher }) => linkTo(publisher) },
      { title: 'QoS', is: 'brief', cell: ({ qos }) => qos },
      { title: 'Size', is: 'n', cell: (message) => bytes(message.payload_bytes) },
      { title: 'Published', is: 'brief', cell: (message) => moment(message.published_ms) },
      { title: '', is: 'do', cell: ({ topic }) => [
        receiversOf(topic),
        adminButton('Remove', () => remove(topic), { class: 'quiet danger', 'aria-label': `Remove the retained message of ${topic}` }),
      ] },
    ],
    empty: 'There are no retained messages.',
    hint: 'A filter must match the whole topic: use home/# to find all topics under home.',
    load: ({ search, filter }, after, limit, until) => searching(search, ({ topic }) => [topic], ({ topic }) => topic, after, limit, async (from, most) => {
      const page = await ask(path('retained', { filter, after: from, limit: most }), { signal: until });
      return { rows: page.messages, next: page.next };
    }),
  });

  async function look(topic) {
    const message = await ask(one('retained', topic)).catch(async (error) => {
      // It was cleared meanwhile.
      if (error.status === 404) await topics.show();
      throw error;
    });
    const content = payload(Uint8Array.from(atob(message.payload_base64), (character) => character.charCodeAt(0)), message.payload_bytes);
    await dialog({
      title: topic,
      text: [facts([
        ['Publisher', message.publisher], ['Published', moment(message.published_ms)], ['Expires', message.expiry_s === null ? 'never' : `${span(message.expiry_s)} after publication`],
        ['Payload', `${bytes(message.payload_bytes)}, ${content.kind}${content.isCut ? ', truncated' : ''}`],
      ]), make('pre', { class: 'card pad payload', tabindex: '0', 'aria-label': 'Payload' }, content.text)],
      yes: 'Close',
      isOnlyShown: true,
    });
  }

  async function remove(topic) {
    const removed = await dialog({
      title: `Remove the retained message of ${topic}?`, text: 'New subscribers will no longer receive it.', yes: 'Remove', isDangerous: true,
      submit: () => ask(one('retained', topic), { method: 'DELETE' }),
    });
    if (removed) await topics.show();
  }

  main.append(make('h1', {}, 'Retained messages'), topics.element);
}
