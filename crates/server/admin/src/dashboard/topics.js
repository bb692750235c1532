// What connected clients have subscribed to, and how many of them.

import { ask, query as path } from './api.js';
import { make } from './dom.js';
import { list } from './list.js';
import { count } from './words.js';

export function show(main, { query, signal }) {
  const topics = list({
    name: 'Topics',
    query,
    signal,
    find: [{ name: 'search', label: 'Topic or filter contains' }],
    columns: [
      { title: 'Topic or filter', cell: ({ filter }) => make('span', { class: 'mono' }, filter) },
      { title: 'Subscribers', is: 'n', cell: ({ subscribers }) => count(subscribers) },
      { title: 'Nodes', cell: ({ nodes }) => nodes.join(', ') },
      { title: '', is: 'do', cell: ({ filter }) => (isTopic(filter) ? receiversOf(filter) : '') },
    ],
    empty: 'No connected client has a subscription.',
    load: async ({ search }, after, limit, until) => {
      const { topics: rows, ...page } = await ask(path('topics', { search, after, limit }), { signal: until });
      return { rows, ...page };
    },
  });
  main.append(make('h1', {}, 'Topics'), topics.element);
}

/** To those who get the messages of a topic. */
export function receiversOf(topic) {
  return make('a', { href: `#/subscriptions?${new URLSearchParams({ topic })}`, 'aria-label': `Subscribers of ${topic}` }, 'Subscribers');
}

function isTopic(filter) {
  return !/[+#]/.test(filter) && !filter.startsWith('$share/');
}
