// The packets of a client, a user or a topic, live from all nodes.

import { ask, lines, query as path } from './api.js';
import { linkTo } from './clients.js';
import { values } from './dialog.js';
import { button, download, field, make, tick, wrong } from './dom.js';
import { parse } from './json.js';
import { row, table } from './list.js';
import { isAdmin } from './login.js';
import { REASONS } from './mqtt.js';
import { visible } from './unseen.js';
import { bytes, count, some } from './words.js';

/** @typedef {Record<string, any>} TraceEvent An event line of `GET /trace`. */

const ROWS_MAX = 500;
/** The download has the newest lines, up to about this many characters. */
const KEPT_MAX = 20_000_000;
export const DURATIONS = [['120', '2 minutes'], ['600', '10 minutes'], ['3600', '1 hour']];
const EVENTS = { received: ['from client', ''], sent: ['to client', ''], refused: ['refused', 'bad'], closed: ['closed', 'warn'], discarded: ['discarded', 'warn'] };
const time = new Intl.DateTimeFormat([], { hour: '2-digit', minute: '2-digit', second: '2-digit', fractionalSecondDigits: 3, hourCycle: 'h23' });
const COLUMNS = [
  { title: 'Time', is: 'brief', cell: (event) => time.format(event.at_ms) },
  { title: 'Node', is: 'brief', cell: (event) => event.node },
  { title: 'Client id', cell: (event) => linkTo(event.client) },
  { title: 'Event', is: 'brief', cell: ({ event }) => make('span', { class: EVENTS[event]?.[1] }, EVENTS[event]?.[0] ?? event) },
  { title: 'Packet', is: 'brief', cell: (event) => event.packet ?? '–' },
  { title: 'Topic', is: 'wide', cell: (event) => make('span', { class: 'mono' }, event.topic ?? event.filters?.map(visible).join(', ') ?? '–') },
  { title: 'Details', is: 'wide', cell: (event) => make('div', {}, details(event) || '–', event.payload ? make('pre', {}, event.payload) : null) },
];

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
      const given = values(form);
      if (!given.client && !given.user && !given.topic) return output.replaceChildren(wrong(new Error('Enter a client id, a user or a topic filter.')));
      history.replaceState(null, '', path('#/trace', { client: given.client, user: given.user, topic: given.topic }));
      running = new AbortController();
      submit.textContent = 'Stop';
      await follow(given, output, AbortSignal.any([signal, running.signal]));
      running = null;
      submit.textContent = 'Start';
    },
  },
  field('Client id', { name: 'client', value: query.get('client') }),
  field('User', { name: 'user', value: query.get('user') }),
  field('Topic filter', { name: 'topic', value: query.get('topic'), placeholder: 'chat/#' }),
  field('Duration', { name: 'seconds' }, DURATIONS),
  make('div', { class: 'row' }, isAdmin() && tick('Show payloads', { name: 'payload' }), submit));
  main.append(make('h1', {}, 'Trace'), make('p', { class: 'soft' }, 'Shows the packets of a client, a user or a topic on all nodes, while this page is open.'), form, output);
}

/**
 * Runs one trace, and shows it in `output`.
 * @param {object} parameters
 * @param {HTMLElement} output
 * @param {AbortSignal} signal
 */
async function follow(parameters, output, signal) {
  const [status, counted] = [make('span', { role: 'status' }, 'Starting …'), make('span', { class: 'soft' })];
  const [missing, dropped, failure] = [0, 1, 2].map(() => make('div', { 'aria-live': 'polite' }));
  const events = table('Events', COLUMNS, []);
  const body = events.tBodies[0];
  /** @type {string[]} */
  const kept = [];
  let [keptLength, total, leftOut] = [0, 0, 0];
  const card = make('div', { class: 'card', hidden: true }, events);
  const save = button('Download', () => download('trace.jsonl', kept, 'application/x-ndjson'), { hidden: true });
  output.replaceChildren(make('div', { class: 'row spread bar' }, make('span', {}, status, ' ', counted), save), failure, missing, dropped, card);
  try {
    const batches = await lines(path('trace', parameters), signal);
    status.textContent = 'Tracing …';
    for await (const batch of batches) {
      const fresh = [];
      for (const line of batch.map(parse)) {
        if (line.missing) missing.replaceChildren(...line.missing.map(({ node, error }) => warning(`${node} ${error}: its events are missing.`)));
        else if (line.left_out) leftOut += line.left_out;
        else fresh.push(line);
      }
      if (leftOut) dropped.replaceChildren(warning(`The nodes dropped ${some(leftOut, 'event')}, because there were too many. Narrow the trace.`));
      total += fresh.length;
      body.prepend(...fresh.slice(-ROWS_MAX).reverse().map((event) => row(COLUMNS, event)));
      while (body.rows.length > ROWS_MAX) body.lastChild.remove();
      kept.push(`${batch.join('\n')}\n`);
      keptLength += kept.at(-1).length;
      while (keptLength > KEPT_MAX) keptLength -= kept.shift().length;
      counted.textContent = `${some(total, 'event')}, ${total > ROWS_MAX ? `the newest ${count(ROWS_MAX)} are shown` : 'the newest first'}.`;
      card.hidden = save.hidden = total === 0;
    }
    status.textContent = 'The trace has ended.';
  } catch (error) {
    status.textContent = signal.aborted ? 'Stopped.' : '';
    if (signal.aborted) return;
    failure.replaceChildren(wrong(error));
    // The node also ends the trace of a revoked key. This request then leads to the login.
    ask('whoami').catch(() => {});
  }
}

/** @param {string} text */
function warning(text) {
  return make('p', { class: 'note warn' }, text);
}

/** @param {TraceEvent} event */
function details({ why, reasons = [], qos, retain, dup, packet_id: id, bytes: size, remote }) {
  const reason = (code) => `0x${code.toString(16).toUpperCase().padStart(2, '0')} ${REASONS[code] ?? ''}`.trim();
  return [
    why, ...reasons.map(reason), qos !== undefined && `QoS ${qos}`, retain && 'retain', dup && 'dup', id && `id ${id}`, size !== undefined && bytes(size), remote && `from ${remote}`,
  ].filter(Boolean).join(', ');
}
