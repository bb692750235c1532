// A table in pages, with a search: only what is seen is asked for, however long the list is.

import { button, field, make, renew, wrong } from './dom.js';
import { count } from './words.js';

const ROWS = 50;
/** Pages that are looked through for one page of a search that the node does not know. */
const LOOKED_THROUGH = 20;
/** Rows of such a page. */
const SCANNED = 1000;
/** A search that finds nothing pauses after this time, so that it does not read a huge list unasked. */
const SEARCH_MS = 5000;

/**
 * A list that is searched by `find`, a set of fields, and loaded by `load(search, after, limit, signal)`, which answers `{ rows, next }` and may add a
 * `total`, who is `missing`, and a `warning`. What is searched for stays in the address of the page; `hint` is shown if it is not found.
 */
export function list({ name, columns, find = [], query, load, empty, hint = '', signal, actions = [] }) {
  const search = Object.fromEntries(find.map((one) => [one.name, query.get(one.name) ?? one.choices?.[0][0] ?? '']));
  const pending = make('p', { class: 'empty soft' }, 'Loading …');
  const place = make('div', { class: 'card' }, pending);
  const told = make('div', { 'aria-live': 'polite' });
  const warned = make('div', { 'aria-live': 'polite' });
  const about = make('span', { class: 'soft', role: 'status' });
  // After which rows the pages before this one begin, this one, and the next.
  let [earlier, after, next] = [[], null, null];
  let loading = 0;
  let isEmpty = false;
  let shownSearch = null;

  const back = button('Previous', () => show(earlier.slice(0, -1), earlier.at(-1)), { hidden: true });
  const on = button('Next', () => (isEmpty ? show(earlier, after, next) : show([...earlier, after], next)), { hidden: true });

  /** Shows a page. If it cannot be loaded, the one that is there stays. `resume` continues a search that has paused. */
  async function show(before = earlier, from = after, resume = from) {
    loading += 1;
    const mine = loading;
    try {
      const deadline = performance.now() + SEARCH_MS;
      let page = await load(search, resume, ROWS, signal);
      // What is looked for may begin on a later page.
      while (mine === loading && !page.rows.length && page.next && performance.now() < deadline) page = await load(search, page.next, ROWS, signal);
      // Somebody typed on meanwhile.
      if (mine !== loading) return;
      if (!page.rows.length && !page.next && before.length) {
        // What was on this page is gone.
        await show(before.slice(0, -1), before.at(-1));
        return;
      }
      [earlier, after, next, isEmpty] = [before, from, page.next ?? null, !page.rows.length];
      told.replaceChildren(...(page.missing ?? []).map(({ node, error }) => make('p', { class: 'note warn' }, `${node} ${error}: its entries are missing from this list.`)));
      if (page.warning) told.append(make('p', { class: 'note warn' }, page.warning));
      shownSearch = JSON.stringify(search);
      const nothing = next ? 'No matches so far. Next continues the search.' : isSearched() ? `No matches. ${hint}` : empty;
      renew(place, isEmpty ? make('p', { class: 'empty soft' }, nothing) : table(name, columns, page.rows));
      const first = earlier.length * ROWS + 1;
      const isCounted = page.total !== undefined && page.rows.length > 0;
      const pageNumber = earlier.length || next ? `Page ${earlier.length + 1}` : '';
      about.textContent = isCounted ? `${count(first)} to ${count(first + page.rows.length - 1)} of ${count(page.total)}` : pageNumber;
      [back.hidden, on.hidden] = [!earlier.length, next === null];
    } catch (error) {
      if (error.name === 'AbortError' || mine !== loading) return;
      told.replaceChildren(wrong(error));
      pending.remove();
      if (shownSearch === JSON.stringify(search)) return;
      // The rows of the previous search would pass for the result of this one.
      for (const part of [place, about]) part.replaceChildren();
      [back.hidden, on.hidden] = [true, true];
    }
  }

  const isSearched = () => find.some((one) => one.name !== 'order' && search[one.name]);
  let typing;
  const form = make('form', {
    class: 'row find',
    role: 'search',
    submit: (event) => event.preventDefault(),
    input: (event) => {
      search[event.target.name] = event.target.value;
      [earlier, after] = [[], null];
      clearTimeout(typing);
      typing = setTimeout(() => signal.aborted || searchFor({}), 250);
    },
  }, find.map(({ label, choices, ...rest }) => field(label, { type: 'search', ...rest, value: search[rest.name] }, choices)),
  make('div', { class: 'row' }, actions, button('Refresh', show)));

  /** Sets some of the search fields, and shows the first page. */
  function searchFor(wanted) {
    for (const [key, value] of Object.entries(wanted)) search[key] = form.elements[key].value = value;
    const given = new URLSearchParams(Object.entries(search).filter(([, value]) => value));
    history.replaceState(null, '', `${location.hash.split('?')[0]}${given.size ? `?${given}` : ''}`);
    return show([], null);
  }

  /** Shows the warnings in the response to a change, and then the list, with this search if there is one. Without a response, nothing has changed. */
  async function changed(response, wanted) {
    if (!response) return;
    const warnings = response.warnings ?? [response.warning].filter(Boolean);
    warned.replaceChildren(...warnings.map((text) => make('p', { class: 'note warn' }, `The change was made, with a warning: ${text}`)));
    await (wanted ? searchFor(wanted) : show());
  }

  show();
  return { element: make('div', {}, form, warned, told, place, make('div', { class: 'row end pages' }, about, back, on)), show, search, changed };
}

/** A table that becomes a stack of cards where there is no room; for screen readers it stays a table. */
export function table(name, columns, rows) {
  return make('table', { role: 'table', 'aria-label': name },
    make('thead', { role: 'rowgroup' }, make('tr', { role: 'row' }, columns.map(({ title, is }) => make('th', { role: 'columnheader', scope: 'col', class: is }, title)))),
    make('tbody', { role: 'rowgroup' }, rows.map((item) => row(columns, item))));
}

export function row(columns, item) {
  return make('tr', { role: 'row' }, columns.map(({ title, is, cell }) => make('td', { role: 'cell', class: is, 'data-title': title }, cell(item))));
}

/** Whether one of `texts` contains `part`, in any letter case. */
export function contains(texts, part) {
  return texts.some((text) => text.toLowerCase().includes(part.toLowerCase()));
}

/** For lists that the node cannot search: the rows for which one of `texts(row)` contains `part`. `load(after, limit)` gives a page of all. */
export function searching(part, texts, key, after, limit, load, scanned = SCANNED) {
  return part ? matching((item) => contains(texts(item), part), key, after, limit, (from) => load(from, scanned)) : load(after, limit);
}

/** For lists that the node only gives in order: those whose `key` begins with `prefix`, and that pass `filter` if there is one. */
export function beginningWith(prefix, key, after, limit, load, filter) {
  const judge = (row) => (key(row).startsWith(prefix) ? filter?.(row) ?? true : compare(key(row), prefix) > 0 ? null : false);
  return matching(judge, key, after ?? before(prefix), limit, (from) => load(from, filter ? SCANNED : limit));
}

/** Looks through a list for rows of which `judge` says `true`, until it says `null`: none after this one. */
async function matching(judge, key, after, limit, load) {
  const rows = [];
  let from = after;
  for (let pages = 0; pages < LOOKED_THROUGH; pages += 1) {
    const page = await load(from);
    for (const row of page.rows) {
      const is = judge(row);
      if (is === null) return { rows };
      if (is) rows.push(row);
      if (rows.length === limit) return { rows, next: page.next || row !== page.rows.at(-1) ? key(row) : null };
    }
    if (!page.next) return { rows };
    from = page.next;
  }
  return { rows, next: from };
}

/** A text close before all that begin with `prefix`. */
function before(prefix) {
  const characters = Array.from(prefix);
  const last = characters.pop()?.codePointAt(0);
  if (!last || last <= 1) return characters.length ? characters.join('') : null;
  // Half of a pair is no character.
  const below = last === 0xe000 ? 0xd7ff : last - 1;
  return `${characters.join('')}${String.fromCodePoint(below)}\u{10fffd}`;
}

/** In the order of the node: by bytes. */
function compare(one, other) {
  const [a, b] = [one, other].map((text) => new TextEncoder().encode(text));
  const at = a.findIndex((byte, index) => byte !== b[index]);
  return at < 0 ? a.length - b.length : a[at] - (b[at] ?? -1);
}
