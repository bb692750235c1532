// The topics of a filter as a live tree, with the latest value and the rate of each.

import { ask, lines, query as path } from './api.js';
import { values } from './dialog.js';
import { button, field, make, wrong } from './dom.js';
import { LEVELS_MAX, Tree } from './levels.js';
import { row, table } from './list.js';
import { bytesOf, payload, showMessage } from './payload.js';
import { DURATIONS } from './trace.js';
import { ago, count, moment, perSecond, some } from './words.js';

/** @typedef {import('./levels.js').Level} Level */
/** @typedef {import('./levels.js').Sample} Sample */

const ROWS_MAX = 500;
/** One wide level must not take all rows. */
const CHILDREN_MAX = 100;
/** A level with at most this many topics is expanded until the operator collapses it. */
const EXPANDED_TOPICS_MAX = 20;
const INDENT_PX = 16;
const COLUMNS = [['Topic', 'level'], ['Last value', 'value'], ['Messages / s', 'n'], ['Messages', 'n'], ['Age', 'n'], ['', 'do']]
  .map(([title, is]) => ({ title, is, cell: () => '' }));

/**
 * @param {HTMLElement} main
 * @param {{ query: URLSearchParams, signal: AbortSignal }} view
 */
export function show(main, { query, signal }) {
  const output = make('div', {});
  const submit = make('button', { class: 'main' }, 'Start');
  /** @type {AbortController | null} */
  let running = null;
  const form = make('form', {
    class: 'row find',
    submit: async (event) => {
      event.preventDefault();
      if (running) return running.abort();
      const { filter, seconds } = values(form);
      history.replaceState(null, '', path('#/tree', { filter }));
      running = new AbortController();
      submit.textContent = 'Stop';
      await follow({ filter: filter || '#', seconds }, output, AbortSignal.any([signal, running.signal]));
      running = null;
      submit.textContent = 'Start';
    },
  },
  field('Topic filter', { name: 'filter', value: query.get('filter'), placeholder: '#' }),
  field('Duration', { name: 'seconds', value: '600' }, DURATIONS),
  make('div', { class: 'row' }, submit));
  const about = 'Shows the retained and the new messages of a topic filter on all nodes, while this page is open. The audit log records each start.';
  main.append(make('h1', {}, 'Topic tree'), make('p', { class: 'soft' }, about), form, output);
}

/**
 * Reads one stream, and shows it in `output`.
 * @param {object} parameters
 * @param {HTMLElement} output
 * @param {AbortSignal} signal
 */
async function follow(parameters, output, signal) {
  const status = make('span', { role: 'status' }, 'Starting …');
  const totals = make('span', { class: 'soft' });
  const notes = make('div', { 'aria-live': 'polite' });
  const tree = new Tree();
  const rows = new Rows(tree);
  output.replaceChildren(make('p', {}, status, ' ', totals), notes, rows.element);
  let omitted = 0;
  let lacksRetained = false;
  let shown = '';
  try {
    const batches = await lines(path('topic-tree', parameters), signal);
    status.textContent = 'Watching …';
    for await (const batch of batches) {
      let missing = [];
      for (const line of batch.map((text) => JSON.parse(text))) {
        tree.add(line);
        missing = line.missing;
        if (line.interval_ms) omitted += line.omitted;
        else lacksRetained = line.omitted > 0;
      }
      const warnings = [
        ...missing.map(({ node, error }) => `${node} ${error}: the messages of its partitions and of its clients may be missing.`),
        lacksRetained && 'Some retained messages are missing, because there are too many or they could not be read.',
        omitted > 0 && 'The nodes omitted messages, because their topics are too many or too long. Counts and rates may be too low. Narrow the filter.',
        tree.isFull && `The tree has reached its limit of ${count(LEVELS_MAX)} levels, and ignores new topics. Narrow the filter.`,
      ].filter(Boolean);
      // A screen reader announces every replacement.
      if (warnings.join() !== shown) notes.replaceChildren(...warnings.map((text) => make('p', { class: 'note warn' }, text)));
      shown = warnings.join();
      totals.textContent = `${some(tree.root.topics, 'topic')}, ${some(tree.root.messages, 'message')}${omitted ? `, ${count(omitted)} omitted` : ''}.`;
      rows.draw();
    }
    status.textContent = 'The time is up.';
  } catch (error) {
    status.textContent = signal.aborted ? 'Stopped.' : '';
    if (signal.aborted) return;
    notes.replaceChildren(wrong(error));
    // The node also ends the stream of a revoked key. This request then leads to the login.
    ask('whoami').catch(() => {});
  }
}

/** The visible levels of a tree. Rows are updated in place, so the focus and selected text survive. */
class Rows {
  #tree;
  #table = table('Topic tree', COLUMNS, []);
  #truncated = make('p', { class: 'empty soft' });
  /** @type {Map<Level, boolean>} Whether a level is expanded, if the operator has chosen. */
  #choices = new Map();
  /** @type {Map<Level, { element: HTMLElement, update: () => void }>} */
  #rows = new Map();
  element = make('div', { class: 'card tree', hidden: true }, this.#table, this.#truncated);

  /** @param {Tree} tree */
  constructor(tree) {
    this.#tree = tree;
  }

  draw() {
    const visible = [];
    let hidden = 0;
    const visit = (parent) => {
      for (const [at, level] of parent.sorted().entries()) {
        if (at >= CHILDREN_MAX || visible.length >= ROWS_MAX) {
          hidden += level.topics;
          continue;
        }
        visible.push(level);
        if (this.#isExpanded(level)) visit(level);
      }
    };
    visit(this.#tree.root);
    const previous = this.#rows;
    this.#rows = new Map(visible.map((level) => [level, previous.get(level) ?? this.#newRow(level)]));
    for (const [level, { element }] of previous) if (!this.#rows.has(level)) element.remove();
    const body = this.#table.tBodies[0];
    let next = body.firstChild;
    for (const { element, update } of this.#rows.values()) {
      update();
      if (element === next) next = next.nextSibling;
      else body.insertBefore(element, next);
    }
    setText(this.#truncated, `Not listed: ${some(hidden, 'topic')}. The page lists ${CHILDREN_MAX} entries per level, and ${ROWS_MAX} in all. Narrow the filter.`);
    this.#truncated.hidden = hidden === 0;
    this.element.hidden = visible.length === 0;
  }

  /** @param {Level} level */
  #isExpanded(level) {
    return this.#choices.get(level) ?? (level.topics <= EXPANDED_TOPICS_MAX || level.children.size === 1);
  }

  /** @param {Level} level */
  #newRow(level) {
    const element = row(COLUMNS, level);
    const [title, value, rate, messages, age, actions] = element.cells;
    const toggle = make('button', {
      type: 'button',
      class: 'quiet toggle',
      'aria-label': `Levels below ${level.topic}`,
      click: () => {
        this.#choices.set(level, !this.#isExpanded(level));
        this.draw();
      },
    });
    const topics = make('span', { class: 'soft' });
    const name = level.name === '' ? make('span', { class: 'soft' }, '(empty level)') : make('bdi', { class: 'mono' }, level.name);
    const label = make('div', {}, toggle, make('span', {}, name, ' ', topics));
    label.style.marginLeft = `${(level.depth - 1) * INDENT_PX}px`;
    title.replaceChildren(label);
    const text = make('div', { class: 'mono' });
    value.replaceChildren(text);
    const more = button('Details', () => details(level.sample), { class: 'quiet', 'aria-label': `Details of ${level.topic}` });
    actions.replaceChildren(more);
    let drawn = null;
    const update = () => {
      const { sample, children } = level;
      toggle.disabled = children.size === 0;
      toggle.setAttribute('aria-expanded', String(this.#isExpanded(level)));
      setText(topics, children.size ? `(${some(level.topics, 'topic')})` : '');
      if (sample !== drawn) setText(text, summary(sample));
      drawn = sample;
      setText(rate, perSecond(this.#tree.rate(level)));
      setText(messages, count(level.messages));
      setText(age, sample ? ago(sample.published_ms) : '');
      more.hidden = !sample;
    };
    return { element, update };
  }
}

/**
 * @param {HTMLElement} element
 * @param {string} text
 */
function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/** @param {Sample} sample */
function summary(sample) {
  if (sample.payload_bytes === 0) return '(empty)';
  const { kind, text } = payload(bytesOf(sample), sample.payload_bytes);
  return kind === 'hex' ? `hex: ${text}` : text;
}

/** @param {Sample} sample */
function details(sample) {
  const facts = [['Published', moment(sample.published_ms)], ['QoS', String(sample.qos)], ['Retain', sample.retain ? 'yes' : 'no']];
  return showMessage(sample.topic, facts, bytesOf(sample), sample.payload_bytes);
}
