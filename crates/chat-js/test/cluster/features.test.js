// Windows, quotes, listeners, binary payloads and clearing, against one node.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { eventsOf, onEvent, onMessage, sendEvent } from '../../dist/events.js';
import { bytesOf } from '../../dist/index.js';
import { quote, windowAt } from '../../dist/window.js';
import { becomes, cluster, member, numbers, publish, texts, useNode } from './node.js';

useNode();

const idsOf = async (topic) => (await cluster.history(topic)).map(({ id }) => id);

test('a window opens at the first unread message, never shows a replaced text, and reaches both ends', async () => {
  await publish('chat/behind', numbers(100));
  await cluster.join('chat/behind', ['behind']);
  await publish('chat/behind', numbers(400).slice(100));
  const ids = await idsOf('chat/behind');
  const expected = numbers(400);
  const seen = new Set();
  const edit = (index) => {
    expected[index] = `edit ${index}`;
    return publish('chat/behind', [expected[index]], { edits: ids[index] });
  };
  for (const index of [3, 99, 101, 250]) await edit(index);
  const [device, chat] = await member('behind');
  const window = windowAt(chat, 'unread');
  window.messages.subscribe((messages) => messages.forEach(({ text }) => seen.add(text)));
  await becomes(() => window.status.get(), {
    isReady: true,
    isLoading: false,
    hasOlder: true,
    hasNewer: true,
    target: ids[100],
    error: undefined,
  });
  await edit(102);
  await becomes(() => texts(window.messages), expected.slice(75, 150));

  await device.offline();
  await assert.rejects(window.loadNewer(), { code: 'offline' });
  await edit(103);
  await publish(chat.topic, numbers(300));
  await device.online();
  await becomes(() => texts(window.messages), expected.slice(75, 150));
  while (window.status.get().hasOlder) await window.loadOlder();
  while (window.status.get().hasNewer) await window.loadNewer();
  await publish(chat.topic, ['live']);
  await becomes(() => texts(window.messages), [...expected, ...numbers(300), 'live']);
  assert.deepEqual(
    [...seen].slice(0, 400).filter((text) => ['3', '99', '101', '250'].includes(text)),
    [],
  );
  await cluster.leave(chat.topic, 'behind');
  await becomes(
    () => [texts(window.messages), window.status.get().error?.code],
    [[], 'not_authorized'],
  );
});

test('a window keeps 1,000 messages without a hole', async () => {
  for (const from of [0, 600]) await publish('chat/long', numbers(from + 600).slice(from));
  const [, chat] = await member('long');
  const window = windowAt(chat, (await idsOf(chat.topic))[0]);
  window.messages.subscribe(() => {});
  do await window.loadNewer();
  while (window.status.get().hasNewer);
  assert.deepEqual(texts(window.messages), numbers(1200).slice(200));
  while (window.status.get().hasOlder) await window.loadOlder();
  assert.deepEqual([texts(window.messages), window.status.get().hasNewer], [numbers(1000), true]);
});

test('a quote follows its edit and its delete, and an invented one is null', async () => {
  await publish('chat/quoting', numbers(5));
  const ids = await idsOf('chat/quoting');
  const [, chat] = await member('quoting');
  const quotes = [ids[0], ids[2], ids[4], 'z'.repeat(20), '<b>'].map((id) => quote(chat, id));
  for (const state of quotes) state.subscribe(() => {});
  const shown = () => quotes.map((state) => state.get() && state.get().text);
  await becomes(shown, ['0', '2', '4', null, null]);
  await publish(chat.topic, ['zero'], { edits: ids[0] });
  await publish(chat.topic, [''], { deletes: ids[2] });
  await becomes(shown, ['zero', null, '4', null, null]);
});

test('a listener gets each new message once, also after an absence and in a new chat', async () => {
  await cluster.join('chat/bot', ['bot']);
  await publish('chat/bot', ['before the first start']);
  const device = await cluster.device('bot');
  const received = { 'chat/bot': [], 'chat/joined': [], 'no-history': [] };
  const stop = onMessage(device.client, ({ text }, { topic }) => received[topic].push(text));
  await device.online();
  const { published } = await device.client.chat('chat/bot').send('own');
  await published;
  await publish('chat/bot', ['live']);
  await device.offline();
  await publish('chat/bot', numbers(450));
  await cluster.join('chat/joined', ['bot']);
  await cluster.join('no-history', ['bot'], 'none');
  await publish('chat/joined', numbers(2));
  await device.online();
  await publish('no-history', numbers(2));
  await becomes(() => received, {
    'chat/bot': ['live', ...numbers(450)],
    'chat/joined': numbers(2),
    'no-history': numbers(2),
  });
  stop();
  await publish('chat/joined', ['unheard']);
  await becomes(() => device.client.chats.get()[0].newest?.text, 'unheard');
  assert.deepEqual(received['chat/joined'], numbers(2));
});

test('bytes arrive unchanged from a stored outbox, live and in a page', async () => {
  const payloads = [
    [0xff, 0, 1],
    [0xef, 0xbb, 0xbf, 0x41],
    [0xef, 0xbf, 0xbd],
    [0xf0, 0x90, 0x80],
    [0xef, 0xbf],
    [],
  ].map((bytes) => Uint8Array.from(bytes));
  const [device, chat] = await member('binary');
  await device.offline();
  for (const bytes of payloads) await chat.send(bytes);
  await device.reload();
  await device.online();
  await becomes(() => device.client.chat(chat.topic).messages.get().map(bytesOf), payloads);
  const [, fresh] = await member('binary');
  await fresh.loadOlder();
  assert.deepEqual(fresh.messages.get().map(bytesOf), payloads);
});

test('an event reaches listeners and windows, and is neither a message nor unread', async () => {
  await publish('chat/poll', ['Lunch?', 'later']);
  const [target] = await idsOf('chat/poll');
  const [device, chat] = await member('poll');
  const [, ofVoter] = await member('voter', 'chat/poll');
  const received = [];
  const [before] = chat.messages.get();
  onEvent(device.client, (event) => received.push(event));
  const { published } = await sendEvent(ofVoter, 'vote', 'yes', { target });
  await published;
  const { events } = windowAt(chat, target);
  events.subscribe(() => {});
  const all = () =>
    [received, eventsOf(chat).get(), events.get()]
      .flat()
      .map((event) => [event.type, event.text, event.sender, event.target]);
  await becomes(all, Array(3).fill(['vote', 'yes', 'voter', target]));
  assert.deepEqual([texts(chat.messages), device.client.chats.get()[0].unread], [['later'], 0]);
  await publish(chat.topic, ['next']);
  await becomes(() => texts(chat.messages), ['later', 'next']);
  assert.equal(chat.messages.get()[0], before, 'an unchanged message keeps its object');
});

test("clearing shows at once offline, and then reaches only the user's devices", async () => {
  await publish('chat/tidy', ['embarrassing']);
  const [phone, chat] = await member('tidy');
  const [tablet, onTablet] = await member('tidy');
  const [, ofOther] = await member('witness', 'chat/tidy');
  await phone.offline();
  chat.clear();
  assert.deepEqual([texts(chat.messages), phone.client.chats.get()[0].newest], [[], undefined]);
  await becomes(
    async () => JSON.stringify([...(await phone.store.load(''))]).includes('embarrassing'),
    false,
  );
  await publish(chat.topic, ['unseen']);
  await phone.online();
  await becomes(
    () => [chat, onTablet, ofOther].map(({ messages }) => texts(messages)),
    [['unseen'], ['unseen'], ['embarrassing', 'unseen']],
  );
  for (const { store } of [phone, tablet]) {
    await becomes(
      async () => JSON.stringify([...(await store.load(''))]).includes('embarrassing'),
      false,
    );
  }
});

test('an edit of a message that another device has cleared leaves the outbox', async () => {
  const [phone, chat] = await member('late');
  const [, onTablet] = await member('late');
  const id = await (await chat.send('tpyo')).published;
  await becomes(() => texts(onTablet.messages), ['tpyo']);
  await phone.offline();
  await cluster.call('PUT', '/users/late/chats/chat%2Flate', { clear: id });
  const { published } = await chat.edit(id, 'typo');
  await phone.online();
  await published;
  await becomes(
    () => [chat.outbox.get(), texts(chat.messages), texts(onTablet.messages)],
    [[], [], []],
  );
});

test('a listener continues after a close during its catch-up, also without the cache', async () => {
  const [device, chat] = await member('restarted');
  const received = [];
  const listen = () =>
    onMessage(device.client, ({ text }) => {
      received.push(text);
      if (received.length % 100 === 0) device.client.close();
    });
  listen();
  await device.client.close();
  await publish(chat.topic, numbers(300));
  for (const count of [100, 200, 300]) {
    await device.reload();
    listen();
    await becomes(() => received, numbers(count));
    await device.client.close();
    if (count === 200) {
      const cache = await device.store.load('1/restarted/cache/');
      await device.store.save(new Map([...cache.keys()].map((key) => [key, undefined])));
    }
  }
});

test('at a start, a window waits for the current marker, and a new subscription does not reload it', async () => {
  const [device, { topic }] = await member('returning');
  await device.client.close();
  await publish(topic, numbers(400));
  const ids = await idsOf(topic);
  await cluster.call('PUT', '/users/returning/chats/chat%2Freturning', { read: ids[99] });
  await device.reload();
  const { status } = windowAt(device.client.chat(topic), 'unread');
  const targets = new Set();
  const unsubscribe = status.subscribe(({ isReady, target }) => isReady && targets.add(target));
  await becomes(() => [...targets], [ids[100]]);
  unsubscribe();
  status.subscribe(() => {});
  assert.equal(status.get().target, ids[100]);
});

test('a mention that expires leaves the row of a closed chat', async () => {
  await cluster.join('chat/called', ['called']);
  await publish('chat/called', ['hurry'], { mentions: ['called'], expiry_s: 3 });
  await publish('chat/called', ['stays']);
  const [device] = await member('called');
  await becomes(
    () => device.client.chats.get().map(({ unread, mentions }) => [unread, mentions]),
    [[1, 0]],
  );
});

test('the time in the socket of a frozen device does not prolong a message', async (context) => {
  const [device, chat] = await member('frozen');
  device.freeze();
  await publish(chat.topic, ['fleeting'], { expiry_s: 600 });
  const { now } = Date;
  context.mock.method(Date, 'now', () => now() + 601_000);
  // Only the sockets wake, since a tick would correct this clock by the broker's.
  for (const socket of device.sockets) socket.resume();
  const [{ published_ms: published }] = await cluster.history(chat.topic);
  await becomes(() => texts(chat.messages), ['fleeting']);
  assert.ok(chat.host.copy(chat.topic).nextExpiry <= published + 600_000);
});

test('a logout empties every state, also offline', async () => {
  const [device, chat] = await member('leaver', 'chat/secret');
  const target = await (await chat.send('secret')).published;
  const { published } = await sendEvent(chat, 'vote', 'secret', { target });
  await published;
  const { client } = device;
  const states = [
    client.chats,
    client.outbox,
    chat.messages,
    chat.outbox,
    chat.members,
    eventsOf(chat),
    windowAt(chat, target).messages,
  ];
  const lengths = [];
  for (const [index, state] of states.entries()) {
    state.subscribe(({ length }) => {
      lengths[index] = length;
    });
  }
  await becomes(() => lengths, [1, 0, 1, 0, 1, 1, 1]);
  await device.offline();
  await chat.send('unsent');
  await becomes(() => lengths, [1, 1, 1, 1, 1, 1, 1]);
  await device.store.clear();
  await becomes(() => lengths, [0, 0, 0, 0, 0, 0, 0]);
  assert.equal((await device.store.load('')).size, 0);
});
