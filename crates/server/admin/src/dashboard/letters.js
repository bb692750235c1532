// The dead letters of one sink or shared subscription, to retry or to drop.

import { ask, query as withQuery } from './api.js';
import { dialog } from './dialog.js';
import { button, make, tick } from './dom.js';
import { list } from './list.js';
import { bytesOf, payload } from './payload.js';
import { visible } from './unseen.js';
import { count, moment, some } from './words.js';

/** @typedef {{ sink?: string, share?: string }} Owner */

/**
 * The number of an owner's dead letters, which leads to them.
 * @param {Owner} owner
 * @param {number} letters
 */
export function linkToLetters(owner, letters, text = count(letters)) {
  return letters > 0 ? make('a', { href: withQuery('#/letters', owner) }, text) : text;
}

/**
 * @param {HTMLElement} main
 * @param {{ query: URLSearchParams, signal: AbortSignal }} view
 */
export function show(main, { query, signal }) {
  const owner = query.has('sink') ? { sink: query.get('sink') } : { share: query.get('share') };
  const result = make('p', { role: 'status' });
  let oldest;
  const act = (text, verb, id, style) => button(text, async () => {
    await confirmAndTake(verb, owner, id, result);
    await letters.show();
  }, { class: style, 'aria-label': id ? `${text} ${id}` : text });
  const letters = list({
    name: 'Dead letters',
    query,
    signal,
    actions: [act('Retry all', 'retry', undefined, 'main'), act('Drop all', 'drop', undefined, 'danger')],
    columns: [
      { title: 'Message', is: 'mono', cell: (letter) => make('div', {}, visible(letter.topic), make('div', { class: 'soft' }, letter.id)) },
      { title: 'Payload', is: 'wide', cell: (letter) => payload(bytesOf(letter), letter.payload_bytes) },
      { title: 'Reason', is: 'wide', cell: (letter) => make('div', {}, letter.reason, make('div', { class: 'soft' }, moment(letter.failed_ms))) },
      // A sink's letters are taken in order.
      { title: '', is: 'do', cell: ({ id }) => (owner.share || id === oldest) && [act('Retry', 'retry', id, 'quiet'), act('Drop', 'drop', id, 'quiet danger')] },
    ],
    empty: 'There are no dead letters.',
    load: async (_, after, limit) => {
      const page = await ask(withQuery('dead-letters', { ...owner, after, limit }), { signal });
      if (!after) oldest = page.letters[0]?.id;
      return { rows: page.letters, next: page.next };
    },
  });
  main.append(make('h1', {}, 'Dead letters'), make('p', { class: 'mono' }, visible(owner.sink ?? owner.share ?? '')), result, letters.element);
}

/**
 * @param {'retry' | 'drop'} verb
 * @param {Owner} owner
 * @param {string | undefined} id
 * @param {HTMLElement} result
 */
function confirmAndTake(verb, owner, id, result) {
  const [isRetry, what] = [verb === 'retry', id ? `message ${id}` : 'all dead letters'];
  const total = { retried: 0, dropped: 0 };
  return dialog({
    title: `${isRetry ? 'Retry' : 'Drop'} ${what}?`,
    text: isRetry ? 'Retried messages keep their ids, and arrive out of order.' : 'Dropped messages cannot be retried.',
    fields: [isRetry && owner.sink && tick('Drop the letters that fail again', { name: 'drop_failed' })],
    yes: isRetry ? 'Retry' : 'Drop',
    isDangerous: !isRetry,
    waits: true,
    submit: async (given) => {
      let after;
      do {
        const taken = await ask(withQuery(`dead-letters/${verb}`, { ...owner, id, after, drop_failed: given.drop_failed || undefined }), { method: 'POST' });
        total.retried += taken.retried;
        total.dropped += taken.dropped;
        result.textContent = `Retried ${some(total.retried, 'dead letter')}, and dropped ${count(total.dropped)}.`;
        if (taken.failure) throw new Error(taken.failure);
        after = taken.next;
      } while (after);
      return true;
    },
  });
}
