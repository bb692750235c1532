// The part of a sink's form for its condition and its template, with a preview for a sample message.

import { ask } from './api.js';
import { button, facts, field, make, tick, wrong } from './dom.js';

const FORMATS = [['json', 'JSON'], ['influx', 'InfluxDB line protocol'], ['text', 'Text']];

/**
 * Returns the whole part, and the fields within it that only HTTP has.
 * @param {Record<string, any>} sink An entry of `GET /sinks`.
 */
export function shapeFields(sink) {
  const template = make('fieldset', {},
    field('Template', { name: 'body', lines: 4, class: 'mono', value: sink.body, hint: 'In Jinja. It renders each message as one line, in place of a CloudEvent.' }),
    field('Format of the lines', { name: 'body_format', value: sink.body_format ?? 'json' }, FORMATS),
    tick('Also render deletes and the notices of erasures', { name: 'body_deletes', checked: sink.body_deletes }));
  const result = make('div', { role: 'status' });
  const showPreview = async () => {
    const given = Object.fromEntries(new FormData(result.closest('form')));
    const { where, body, body_format: format } = shapeSettings(given, !template.hidden);
    const filters = sink.filters ?? given.filters.split('\n').filter(Boolean);
    const request = { where, body, body_format: format, filters: filters.length ? filters : undefined, sample: given.sample || undefined, sample_topic: given.sample_topic || undefined };
    result.replaceChildren(await ask('sink-preview', { method: 'POST', body: request }).then(describe, wrong));
  };
  const element = make('details', { open: Boolean(sink.where || sink.body) }, make('summary', {}, 'Condition and template'),
    field('Condition', { name: 'where', lines: 2, class: 'mono', value: sink.where, placeholder: 'json.temperature > 30', hint: 'Only the messages for which it holds are sent.' }),
    template,
    field('Sample payload', { name: 'sample', lines: 2, class: 'mono', hint: 'Without it, each field that is used has the number 1.' }),
    field('Sample topic', { name: 'sample_topic', hint: 'Without it, a topic that matches the first filter.' }),
    button('Preview', showPreview),
    result);
  return { element, template };
}

/**
 * The fields of a request. An empty text removes a setting.
 * @param {Record<string, any>} given
 * @param {boolean} isHttp
 */
export function shapeSettings(given, isHttp) {
  const body = isHttp ? given.body.trim() : '';
  return { where: given.where.trim(), body, ...(body && { body_format: given.body_format, body_deletes: Boolean(given.body_deletes) }) };
}

/** @param {Record<string, any>} preview */
function describe({ topic, payload, holds, line, error }) {
  const mono = (text) => make('span', { class: 'mono' }, text);
  const outcome = holds ? 'It is sent.' : 'It is left out.';
  return facts([
    ['Sample', mono(`${topic} ${payload}`)],
    ['Result', error ? `It becomes a dead letter, because ${error}.` : outcome],
    line !== null && ['Line', mono(line)],
  ]);
}
