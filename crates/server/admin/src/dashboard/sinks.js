// Sinks: the list with lag and errors, and pausing, resuming, unblocking and removing a sink.

import { ask, keepFresh, one } from './api.js';
import { dialog } from './dialog.js';
import { button, make } from './dom.js';
import { qos0Note, warnings } from './history.js';
import { linkToLetters } from './letters.js';
import { list } from './list.js';
import { edit } from './sink.js';
import { visible } from './unseen.js';
import { ago, bytes, count, moment, some, span } from './words.js';

/** @typedef {Record<string, any>} Sink An entry of `GET /sinks`. */

const STYLES = { running: 'good', retrying: 'warn', paused: 'warn', suspended: 'bad' };

/**
 * @param {HTMLElement} main
 * @param {{ query: URLSearchParams, signal: AbortSignal }} view
 */
export function show(main, { query, signal }) {
  const act = (text, work, properties) => button(text, async () => sinks.changed(await work()), properties);
  const offer = (text, work, sink, style = 'quiet') => act(text, () => work(sink), { class: style, 'aria-label': `${text} ${sink.name}` });
  const sinks = list({
    name: 'Sinks',
    query,
    signal,
    actions: [act('Add a sink', () => edit(), { class: 'main' })],
    columns: [
      { title: 'Sink', is: 'wide', cell: (sink) => make('div', {}, make('b', {}, sink.name), make('div', { class: 'mono' }, `${sink.filters.map(visible).join(', ')} → ${sink.url}`), shape(sink), qos0Note(sink), warnings(sink)) },
      { title: 'State', is: 'wide', cell: state },
      { title: 'Lag', is: 'n', cell: lag },
      { title: 'Backlog', is: 'n', cell: (sink) => twoLines(bytes(sink.backlog_bytes), `of ${bytes(sink.bytes_max)}`) },
      { title: 'Delivered', is: 'n', cell: (sink) => twoLines(count(sink.delivered), sink.dead_letters_kept > 0 && linkToLetters({ sink: sink.name }, sink.dead_letters_kept, some(sink.dead_letters_kept, 'dead letter'))) },
      { title: '', is: 'do', cell: (sink) => [
        sink.pause_reason === null && offer('Pause', pause, sink),
        (sink.pause_reason !== null || sink.suspended || sink.gap_from_ms !== null) && offer('Resume', resume, sink),
        sink.blocking.length > 0 && offer('Skip a message', skip, sink),
        offer('Edit', edit, sink),
        offer('Remove', remove, sink, 'quiet danger'),
      ] },
    ],
    empty: 'There are no sinks.',
    load: async () => ({ rows: (await ask('sinks', { signal })).sinks }),
  });
  main.append(make('h1', {}, 'Sinks'), make('p', { class: 'soft' }, 'A sink sends the QoS 1 and 2 messages of its topic filters, and optionally those of QoS 0, to a webhook, to Kafka or to another MQTT broker.'), sinks.element);
  keepFresh(signal, sinks.show);
}

/**
 * @param {string} first
 * @param {HTMLElement | string | false} second
 */
function twoLines(first, second) {
  return make('div', {}, first, second && make('div', { class: 'soft' }, second));
}

/** @param {Sink} sink */
function shape(sink) {
  const parts = [['Condition', sink.where], ['Template', sink.body]].filter(([, text]) => text);
  return parts.map(([name, text]) => make('div', { class: 'soft' }, `${name}: `, make('span', { class: 'mono' }, text)));
}

/** @param {Sink} sink */
function state(sink) {
  const notes = [
    sink.pause_reason !== null && `Reason: ${sink.pause_reason}`,
    sink.suspended && 'Its budget is used up: it misses new messages until its backlog has halved.',
    sink.gap_to_ms !== null && `It has a gap between ${moment(sink.gap_from_ms)} and ${moment(sink.gap_to_ms)}. Resume ends the alarm.`,
    sink.dead_letters_full && 'It has no space for further dead letters.',
    sink.refused && 'The receiver refuses it. It keeps retrying.',
    sink.blocking.length > 0 && `It waits for message ${sink.blocking[0].id} on topic ${sink.blocking[0].topic}.`,
    sink.skipped > 0 && `It has skipped ${some(sink.skipped, 'message')} with QoS 0 or a direct topic.`,
    sink.missed > 0 && `It has missed ${some(sink.missed, 'message')}.`,
    sink.filtered > 0 && `Its condition or template has left out ${some(sink.filtered, 'message')}.`,
    sink.expired > 0 && `It has left out ${some(sink.expired, 'expired or erased message')}.`,
    sink.body && !sink.body_deletes && 'Deletes and erasures do not reach its receiver.',
    sink.reading_history && 'It is sending history, which the lag does not count.',
    sink.last_error !== null && `Last error, ${ago(sink.last_error_ms)} ago: ${sink.last_error}`,
  ];
  return make('div', {}, make('b', { class: STYLES[sink.state] }, sink.state), notes.filter(Boolean).map((note) => make('div', { class: 'soft' }, note)));
}

/** @param {Sink} sink */
function backlog(sink, unit = 'message') {
  return `${sink.complete ? '' : '≥ '}${some(sink.lag_messages, unit)}`;
}

/** @param {Sink} sink */
function lag(sink) {
  return twoLines(backlog(sink), sink.lag_messages > 0 && span(sink.lag_ms / 1000));
}

/** @param {Sink} sink */
function pause(sink) {
  return dialog({
    title: `Pause ${sink.name}?`,
    text: `It sends nothing until it is resumed. It collects up to ${bytes(sink.bytes_max)} of messages meanwhile, and misses those beyond that.`,
    yes: 'Pause',
    submit: () => ask(`${one('sinks', sink.name)}/pause`, { method: 'POST' }),
  });
}

/** @param {Sink} sink */
function resume(sink) {
  return dialog({
    title: `Resume ${sink.name}?`,
    text: `It sends its backlog of ${backlog(sink)} and all new messages to ${sink.url}.`,
    yes: 'Resume',
    submit: () => ask(`${one('sinks', sink.name)}/resume`, { method: 'POST' }),
  });
}

/** @param {Sink} sink */
function skip(sink) {
  const [{ id, topic, error }] = sink.blocking;
  return dialog({
    title: `Skip message ${id}?`,
    text: `${sink.name} cannot deliver it on topic ${topic}: ${error}. It becomes a dead letter.`,
    yes: 'Skip',
    isDangerous: true,
    submit: () => ask(`${one('sinks', sink.name)}/skip`, { method: 'POST', body: { message_id: id } }),
  });
}

/** @param {Sink} sink */
function remove(sink) {
  return dialog({
    title: `Remove ${sink.name}?`,
    text: `This deletes the sink with its secrets, its ${some(sink.dead_letters_kept, 'dead letter')} and its backlog of ${backlog(sink, 'undelivered message')}.`,
    yes: 'Remove',
    isDangerous: true,
    submit: () => ask(one('sinks', sink.name), { method: 'DELETE' }),
  });
}
