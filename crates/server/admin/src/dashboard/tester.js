// A client in the page, to try things out: connects to the node by MQTT over WebSocket, subscribes, publishes, and shows what comes.

import { ask } from './api.js';
import { values } from './dialog.js';
import { button, field, make, tick, whileDisabled, wrong } from './dom.js';
import { Client } from './mqtt.js';
import { payload, showMessage } from './payload.js';
import { bytes } from './words.js';

const KEPT = 200;
const KEPT_BYTES = 64 * 2 ** 20;
const QOS = [['0', '0: at most once'], ['1', '1: at least once'], ['2', '2: exactly once']];

/** It stays connected while other views are looked at, until the tab is closed. */
const state = { client: null, told: ['Not connected.', 'soft'], filters: new Map(), messages: [], count: 0, changed: () => {}, came: () => {} };

export async function show(main, { signal }) {
  const { websocket: any, websocket_tls: secure } = await ask('status', { signal });
  // A browser refuses ws:// on a page that uses HTTPS.
  const isSecure = location.protocol === 'https:';
  const websocket = isSecure ? secure : any;
  const status = make('p', { role: 'status' });
  const subscriptions = make('ul', { class: 'messages' });
  const messages = make('ol', { class: 'messages', 'aria-label': 'Messages', tabindex: '0' });
  const counted = make('span', { class: 'soft' });

  const connecting = form(async (given) => {
    connect(given);
    await state.client.ready;
  }, [
    make('div', { class: 'row' }, field('Address', { name: 'url', required: true, value: websocket ? address(websocket) : '', placeholder: 'ws://HOST:8083/mqtt' }),
      field('Client id', { name: 'id', value: `dashboard-${Math.random().toString(16).slice(2, 8)}` })),
    make('div', { class: 'row' }, field('User name', { name: 'user' }), field('Password', { name: 'password', type: 'password' })),
  ], 'Connect');
  const subscribing = form(async ({ filter, qos }) => {
    state.filters.set(filter, await state.client.subscribe(filter, Number(qos)));
    state.changed();
  }, [make('div', { class: 'row' }, field('Topic filter', { name: 'filter', required: true, value: '#' }), field('Maximum QoS', { name: 'qos', value: '1' }, QOS))], 'Subscribe');
  const publishing = form(async ({ topic, qos, retain, text }) => {
    await state.client.publish(topic, new TextEncoder().encode(text), Number(qos), retain);
    return Number(qos) ? 'Acknowledged.' : 'Sent.';
  }, [
    make('div', { class: 'row' }, field('Topic', { name: 'topic', required: true, value: 'hello/world' }), field('QoS', { name: 'qos', value: '1' }, QOS)),
    field('Payload', { name: 'text', lines: 3 }),
    tick('Retain', { name: 'retain' }),
  ], 'Publish');
  const disconnect = button('Disconnect', () => state.client.close());

  state.changed = () => {
    const isOpen = state.client?.isOpen ?? false;
    status.replaceChildren(state.told[0]);
    status.className = `note ${state.told[1]}`;
    connecting.hidden = isOpen;
    disconnect.hidden = !isOpen;
    for (const one of [subscribing, publishing]) one.querySelector('fieldset').disabled = !isOpen;
    subscriptions.replaceChildren(...Array.from(state.filters, ([filter, qos]) => make('li', { class: 'row spread' }, make('span', { class: 'mono' }, filter), make('span', { class: 'soft' }, `QoS ${qos}`),
      button('Unsubscribe', () => unsubscribe(filter), { class: 'quiet', 'aria-label': `Unsubscribe from ${filter}` }))));
  };
  state.came = () => {
    messages.replaceChildren(...(state.count ? state.messages.map((message) => message.element) : [make('li', { class: 'soft' }, 'No messages yet.')]));
    counted.textContent = !state.count ? '' : state.count > state.messages.length ? `${state.count}, the last ${state.messages.length} are shown` : `${state.count}`;
  };
  signal.addEventListener('abort', () => {
    state.changed = () => {};
    state.came = () => {};
  });

  main.append(make('h1', {}, 'Test client'),
    websocket ? '' : make('p', { class: 'note warn' }, make('span', {}, `This node has no WebSocket listener${isSecure ? ' with TLS' : ''}. Start it with ${isSecure ? '--wss-listen ADDRESS:8084' : '--ws-listen ADDRESS:8083'}, or enter the address of another node.`)),
    make('div', { class: 'columns' },
      make('div', {}, section('Connection', status, connecting, disconnect), section('Subscribe', subscribing, subscriptions), section('Publish', publishing)),
      make('section', {}, make('div', { class: 'row spread' }, make('h2', {}, 'Messages ', counted), button('Clear', clear)), make('div', { class: 'card' }, messages))));
  state.changed();
  state.came();
}

function section(title, ...content) {
  return make('section', {}, make('h2', {}, title), make('div', { class: 'card pad' }, content));
}

/** A form that says below its button what came of it. */
function form(submit, fields, yes) {
  const told = make('span', { class: 'soft', role: 'status' });
  const set = make('fieldset', {}, fields, make('div', { class: 'row' }, make('button', { class: 'main' }, yes), told));
  const made = make('form', {
    submit: async (event) => {
      event.preventDefault();
      const given = values(made);
      told.replaceChildren('…');
      await whileDisabled(set, async () => {
        try {
          told.replaceChildren((await submit(given)) ?? '');
        } catch (error) {
          told.replaceChildren(wrong(error));
        }
      });
      state.changed();
    },
  }, set);
  return made;
}

/** The node's own listener, by the name that this page has for the node. */
function address({ address: bound, path, tls }) {
  return `${tls ? 'wss' : 'ws'}://${location.hostname}:${bound.slice(bound.lastIndexOf(':') + 1)}${path}`;
}

function connect({ url, id, user, password }) {
  state.filters.clear();
  state.told = ['Connecting …', 'soft'];
  const client = new Client(url, {
    id,
    user,
    password,
    onMessage: take,
    onClose: (why) => {
      if (state.client !== client && state.client) return;
      client.isOpen = false;
      state.filters.clear();
      state.told = [why, 'warn'];
      state.changed();
    },
  });
  state.client = client;
  client.ready.then(() => {
    client.isOpen = true;
    state.told = [`Connected to ${url} as ${id}.`, 'good'];
    state.changed();
  }, () => {});
}

async function unsubscribe(filter) {
  await state.client.unsubscribe(filter);
  state.filters.delete(filter);
  state.changed();
}

function take({ topic, payload: content, qos, retain }) {
  const shown = payload(content);
  const about = [new Date().toLocaleTimeString(), `QoS ${qos}`, retain ? 'retained' : null, bytes(content.length), shown.kind === 'hex' ? 'hex' : null, shown.isCut ? 'truncated' : null];
  // A copy, because the payload may be a small part of a large buffer.
  const whole = shown.isCut ? content.slice() : null;
  const element = make('li', {}, make('div', { class: 'row spread' }, make('strong', { class: 'topic' }, topic), make('span', { class: 'soft' }, about.filter(Boolean).join(', '))),
    make('pre', {}, shown.text), whole && button('Show all', () => showMessage(topic, [], whole), { class: 'quiet' }));
  state.messages.unshift({ element, size: whole?.length ?? 0 });
  while (state.messages.length > KEPT || state.messages.reduce((sum, { size }) => sum + size, 0) > KEPT_BYTES) state.messages.pop();
  state.count += 1;
  soon();
}

let isDue = false;
/** However many messages come, the page is drawn once a frame. */
function soon() {
  if (isDue) return;
  isDue = true;
  requestAnimationFrame(() => {
    isDue = false;
    state.came();
  });
}

function clear() {
  state.messages = [];
  state.count = 0;
  state.came();
}
