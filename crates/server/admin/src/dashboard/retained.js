// Topics with a retained message, which everybody gets who subscribes.

import { ask, one, query as path } from './api.js';
import { linkTo } from './clients.js';
import { dialog } from './dialog.js';
import { make } from './dom.js';
import { list, searching } from './list.js';
import { adminButton } from './login.js';
import { bytesOf, showMessage } from './payload.js';
import { receiversOf } from './topics.js';
import { bytes, moment, span } from './words.js';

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
    hint: 'A filter must match the whole topic: use home/# to find all topics under home. A leading # or + does not match topics that begin with $.',
    load: ({ search, filter }, after, limit, until) => searching(search, ({ topic }) => [topic], ({ topic }) => topic, after, limit, async (from, most) => {
      const page = await ask(path('retained', { filter, all: filter ? null : true, after: from, limit: most }), { signal: until });
      return { rows: page.messages, next: page.next };
    }),
  });

  async function look(topic) {
    // Only the list has whole payloads.
    const { messages: [message] } = await ask(path('retained', { filter: topic, payloads: true }));
    if (!message) {
      await topics.show();
      throw new Error('This retained message was removed meanwhile.');
    }
    await showMessage(topic, [
      ['Publisher', message.publisher], ['Published', moment(message.published_ms)], ['Expires', message.expiry_s === null ? 'never' : `${span(message.expiry_s)} after publication`],
    ], bytesOf(message));
  }

  async function remove(topic) {
    const removed = await dialog({
      title: `Remove the retained message of ${topic}?`, text: 'New subscribers will no longer receive it.', yes: 'Remove', isDangerous: true,
      submit: () => ask(one('retained', topic), { method: 'DELETE' }),
    });
    await topics.changed(removed);
  }

  main.append(make('h1', {}, 'Retained messages'), topics.element);
}
