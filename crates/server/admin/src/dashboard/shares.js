// Share groups: the backlog, the members and the dead letters of each shared subscription.

import { ask, keepFresh, query as withQuery } from './api.js';
import { make } from './dom.js';
import { linkToLetters } from './letters.js';
import { list } from './list.js';
import { visible } from './unseen.js';
import { count, span } from './words.js';

/**
 * @param {HTMLElement} main
 * @param {{ query: URLSearchParams, signal: AbortSignal }} view
 */
export function show(main, { query, signal }) {
  const groups = list({
    name: 'Share groups',
    query,
    signal,
    find: [{ label: 'Subscription or topic filter', name: 'filter' }],
    hint: 'The search needs the whole subscription, or its whole topic filter.',
    columns: [
      { title: 'Subscription', is: 'wide mono', cell: (group) => visible(group.subscription) },
      { title: 'Backlog', is: 'n', cell: (group) => `${group.complete ? '' : '≥ '}${count(group.backlog)}` },
      { title: 'In flight', is: 'n', cell: (group) => count(group.in_flight) },
      { title: 'Oldest', is: 'n', cell: (group) => (group.backlog > 0 ? span(group.oldest_ms / 1000) : '') },
      { title: 'Members online', is: 'n', cell: (group) => `${count(group.online)} of ${count(group.members)}` },
      { title: 'Dead letters', is: 'n', cell: (group) => linkToLetters({ share: group.subscription }, group.dead_letters) },
    ],
    empty: 'There are no shared subscriptions.',
    load: async ({ filter }, after, limit) => {
      const page = await ask(withQuery('share-groups', { filter, after, limit }), { signal });
      return { rows: page.groups, next: page.next, warning: !page.complete && 'A partition did not respond, so this list may be incomplete.' };
    },
  });
  main.append(make('h1', {}, 'Share groups'), make('p', { class: 'soft' }, 'The backlog has the QoS 1 and 2 messages that no member has acknowledged yet.'), groups.element);
  keepFresh(signal, groups.show);
}
