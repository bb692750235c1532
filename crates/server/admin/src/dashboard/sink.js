// The form that adds or changes a sink. The API never returns secrets, so their fields start empty, and an empty field changes nothing.
// A tick removes them.

import { SIZES, amount, amountOf } from './amounts.js';
import { one, query } from './api.js';
import { askConfirming, dialog } from './dialog.js';
import { field, make, tick } from './dom.js';
import { shapeFields, shapeSettings } from './shape.js';
import { some } from './words.js';

const NEW_SINK = { url: '', bytes_max: 2 ** 30, timeout_ms: 15_000, secret_count: 0, header_names: [] };
const STARTS = [['now', 'now'], ['all', 'all of history'], ['time', 'a time in history']];
const MECHANISMS = [['', 'none'], ...['plain', 'scram-sha-256', 'scram-sha-512'].map((name) => [name, name])];
const CONTENT_TYPES = [['cloudevents', 'CloudEvents'], ['json', 'application/json']];
const COMPRESSIONS = ['none', 'gzip', 'lz4'].map((name) => [name, name]);
/** The values that remove the settings of each protocol. */
const REMOVALS = {
  http: { secrets: [], headers: {}, content_type: 'cloudevents' },
  kafka: { tls: false, sasl_mechanism: '', compression: 'none' },
  mqtt: { topic_prefix: '', username: '', mqtt_version: 'auto' },
};
const VERSIONS = [['auto', '5, or else 3.1.1'], ['5', '5'], ['3.1.1', '3.1.1']];

/**
 * Adds a sink, or changes one.
 * @param {Record<string, any>} [sink] An entry of `GET /sinks`.
 */
export function edit(sink = NEW_SINK) {
  const isNew = sink === NEW_SINK;
  const stored = (what) => (isNew ? '' : ` Leave it empty to keep ${what}.`);
  const removal = (isStored, what, name) => isStored && tick(`Remove the stored ${what}`, { name });
  const http = make('fieldset', {},
    field('Signing secrets', { name: 'secrets', lines: 2, class: 'mono', hint: `One per line; two during a rotation.${stored(some(sink.secret_count, 'secret'))}` }),
    removal(sink.secret_count > 0, 'secrets', 'no_secrets'),
    field('Headers', { name: 'headers', lines: 2, class: 'mono', hint: `One "Name: value" per line; they replace all stored ones.${stored(sink.header_names.join(', ') || 'none')}` }),
    removal(sink.header_names.length > 0, 'headers', 'no_headers'),
    field('Content type', { name: 'content_type', value: sink.content_type ?? 'cloudevents', hint: 'Many web frameworks parse only application/json.' }, CONTENT_TYPES));
  const kafka = make('fieldset', {},
    tick('Use TLS', { name: 'tls', checked: sink.tls }),
    field('SASL mechanism', { name: 'sasl_mechanism', value: sink.sasl_mechanism }, MECHANISMS),
    field('SASL user', { name: 'sasl_username', value: sink.sasl_username }),
    field('SASL password', { name: 'sasl_password', type: 'password', autocomplete: 'new-password', hint: stored('it') }),
    field('Compression', { name: 'compression', value: sink.compression ?? 'none' }, COMPRESSIONS));
  const mqtt = make('fieldset', {},
    field('Topic prefix', { name: 'topic_prefix', value: sink.topic_prefix }),
    field('MQTT user', { name: 'username', value: sink.username, hint: sink.username && 'Removing the user also removes the password.' }),
    field('MQTT password', { name: 'password', type: 'password', autocomplete: 'new-password', hint: stored('it') }),
    field('MQTT version', { name: 'mqtt_version', value: sink.mqtt_version ?? 'auto' }, VERSIONS));
  const shape = shapeFields(sink);
  const showFieldsFor = (url) => {
    shape.template.hidden = protocolOf(url) !== 'http';
    for (const [protocol, fields] of Object.entries({ http, kafka, mqtt })) fields.hidden = protocol !== protocolOf(url);
  };
  showFieldsFor(sink.url);
  const time = field('Start time', { name: 'time', type: 'datetime-local' });
  time.hidden = true;
  return dialog({
    title: isNew ? 'Add a sink' : `Edit ${sink.name}`,
    fields: [
      isNew && field('Name', { name: 'name', required: true, maxlength: 64, autofocus: true }),
      isNew && field('Topic filters', { name: 'filters', required: true, lines: 2, 'data-names': true, placeholder: 'chat/#', hint: 'One per line.' }),
      tick('Also send QoS 0 messages', { name: 'qos0', checked: sink.qos0 }),
      field('URL', { name: 'url', required: true, value: sink.url, hint: 'http://, https://, kafka://HOST:PORT,…/TOPIC, mqtt:// or mqtts://', input: (event) => showFieldsFor(event.target.value) }),
      http,
      kafka,
      mqtt,
      isNew && field('Start with', { name: 'from', change: (event) => { time.hidden = event.target.value !== 'time'; } }, STARTS),
      time,
      shape.element,
      make('details', {}, make('summary', {}, 'More options'),
        field('Batch size', { name: 'batch', type: 'number', value: sink.batch, hint: 'Without it, an HTTP request holds one event instead of an array.' }),
        field('Batch wait in seconds', { name: 'batch_wait', type: 'number', step: 'any', value: sink.batch_wait_ms / 1000 || undefined, hint: 'How long each partition waits for its batch to fill up.' }),
        field('Rate limit', { name: 'rate', type: 'number', value: sink.rate, hint: 'The most messages a second on each connection.' }),
        amount('Backlog budget', 'budget', sink.bytes_max, SIZES),
        !isNew && amount('Dead-letter budget', 'letters', sink.dead_letter_bytes, SIZES),
        field('Timeout in seconds', { name: 'timeout', type: 'number', step: 'any', value: sink.timeout_ms / 1000 }),
        isNew && field('Dead-letter topic', { name: 'dead_letter_topic', placeholder: '$events/dead-letters/NAME' }),
        field('CA certificates', { name: 'ca', lines: 2, class: 'mono', hint: `PEM, to trust instead of the system's.${stored(sink.has_ca ? 'the stored ones' : 'those')}` }),
        removal(sink.has_ca, 'CA certificates', 'no_ca'),
        field('Client certificate', { name: 'client_certificate', lines: 2, class: 'mono', hint: `PEM, if the receiver asks for one.${sink.has_client_certificate ? stored('it') : ''}` }),
        field('Client key', { name: 'client_key', lines: 2, class: 'mono', hint: 'PEM, without a passphrase.' }),
        removal(sink.has_client_certificate, 'client certificate and key', 'no_client_certificate'),
        tick('Do not test the destination', { name: 'no_probe' })),
    ],
    yes: isNew ? 'Add' : 'Save',
    waits: true,
    submit: async (given) => {
      const change = isNew ? { body: { ...settings(given, sink), ...fixedSettings(given) } } : await withoutOldCredentials(settings(given, sink), sink);
      if (!change) return false;
      const path = query(one('sinks', sink.name ?? given.name.trim()), { confirm: change.confirm });
      return askConfirming(path, { method: isNew ? 'POST' : 'PUT', body: change.body }).catch((error) => {
        // The remedy in the node's text names a flag.
        throw new Error(error.message.replace(/use --no-probe .*$/, 'see More options.'));
      });
    },
  });
}

/**
 * Asks before a stored credential goes to another scheme, host or port, and removes it by default. Returns the body and whether it keeps one, or null if the operator cancels.
 * @param {Record<string, any>} body
 * @param {Record<string, any>} sink
 */
async function withoutOldCredentials(body, sink) {
  const origin = (url) => url.split(/[/?#]/).slice(0, 3).join('/').toLowerCase();
  const kept = [
    sink.secret_count > 0 && !body.secrets && ['Signing secrets', { secrets: [] }],
    sink.header_names.length > 0 && !body.headers && [`Headers: ${sink.header_names.join(', ')}`, { headers: {} }],
    sink.sasl_mechanism && body.sasl_mechanism && !body.sasl_password && ['SASL login', { sasl_mechanism: '', sasl_username: undefined }],
    sink.username && body.username && !body.password && ['MQTT login', { username: '' }],
  ].filter(Boolean);
  if (!body.url || origin(body.url) === origin(sink.url) || !kept.length) return { body };
  return dialog({
    title: 'Remove the credentials of the old address?',
    text: [`These were stored for ${origin(sink.url)}:`, make('ul', {}, kept.map(([name]) => make('li', {}, name)))],
    fields: [tick('Keep them, and use them for the new address', { name: 'keeps' })],
    yes: 'Continue',
    submit: ({ keeps }) => (keeps ? { body, confirm: true } : { body: Object.assign(body, ...kept.map(([, removal]) => removal)) }),
  });
}

/** @param {string} url */
function protocolOf(url) {
  return /^\s*(kafka|mqtt)s?:/i.exec(url)?.[1].toLowerCase() ?? 'http';
}

/** @param {string} text */
function lines(text) {
  return text.split('\n').map((line) => line.trim()).filter(Boolean);
}

/**
 * The settings that only a new sink takes.
 * @param {Record<string, any>} given
 */
function fixedSettings({ filters, from, time, dead_letter_topic: topic }) {
  return { filters: filters.split('\n').filter(Boolean), from: from === 'time' ? String(new Date(time).getTime()) : from, dead_letter_topic: topic || undefined };
}

/**
 * @param {Record<string, any>} given
 * @param {Record<string, any>} sink
 */
function settings(given, sink) {
  const sasl = given.sasl_mechanism && { sasl_username: given.sasl_username, sasl_password: given.sasl_password || undefined };
  const [secrets, headers] = [lines(given.secrets), lines(given.headers)];
  const unlessKept = (value, isGiven, isRemoved) => (isGiven || isRemoved ? value : undefined);
  const pem = (name, isRemoved) => unlessKept(given[name].trim(), given[name].trim(), isRemoved);
  const ofProtocol = {
    http: () => ({
      secrets: unlessKept(secrets, secrets.length, given.no_secrets),
      headers: unlessKept(Object.fromEntries(headers.map(header)), headers.length, given.no_headers),
      content_type: given.content_type,
    }),
    kafka: () => ({ tls: given.tls, sasl_mechanism: given.sasl_mechanism, ...sasl, compression: given.compression }),
    mqtt: () => ({ topic_prefix: given.topic_prefix, username: given.username, password: given.password || undefined, mqtt_version: given.mqtt_version }),
  };
  return {
    // The URL that is shown lacks its query.
    url: given.url === sink.url ? undefined : given.url.trim(),
    batch: Number(given.batch),
    batch_wait_ms: Math.round(given.batch_wait * 1000),
    // An unchanged default keeps following the budget of the backlog.
    dead_letter_bytes: sink !== NEW_SINK && amountOf(given, 'letters') !== Number(sink.dead_letter_bytes) ? amountOf(given, 'letters') : undefined,
    ...shapeSettings(given, protocolOf(given.url) === 'http'),
    rate: Number(given.rate),
    qos0: given.qos0,
    bytes_max: amountOf(given, 'budget'),
    timeout_ms: given.timeout ? Math.round(given.timeout * 1000) : undefined,
    ca: pem('ca', given.no_ca),
    client_certificate: pem('client_certificate', given.no_client_certificate),
    client_key: pem('client_key', false),
    probe: !given.no_probe,
    ...(sink !== NEW_SINK && protocolOf(given.url) !== protocolOf(sink.url) && REMOVALS[protocolOf(sink.url)]),
    ...ofProtocol[protocolOf(given.url)](),
  };
}

/**
 * @param {string} line
 * @param {number} at
 */
function header(line, at) {
  const parts = /^([^\s:]+)\s*:\s*(.*)$/.exec(line);
  if (!parts) throw new Error(`Header ${at + 1} is not of the form "Name: value".`);
  return parts.slice(1);
}
