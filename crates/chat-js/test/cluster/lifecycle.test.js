// An app that is closed, frozen and woken, against one node.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import {
  becomes,
  cluster,
  member,
  numbers,
  payloads,
  publish,
  rowOf,
  texts,
  useNode,
} from './node.js';
import { importRelease, lacksRelease } from './released.js';

useNode();

const count = (device, command) => device.packets.filter(({ cmd }) => cmd === command).length;

test("an idle tab sends a killed tab's message and marker", async () => {
  await publish('chat/tabs', ['hello']);
  const [idle] = await member('tabs');
  const [other, chat] = await member('tabs', 'chat/tabs', { store: idle.store });
  await other.offline();
  chat.mute(4e12);
  await chat.send('stranded');
  assert.equal(await idle.client.countUnsent(), 1);
  other.kill();
  await becomes(
    async () => [await payloads(chat.topic), (await rowOf('tabs')).muted_until_ms],
    [['hello', 'stranded'], 4e12],
  );
  assert.equal(count(idle, 'connect'), 1);
});

/** Two offline tabs write the texts in turn. */
async function writeInTwoTabs(user, written) {
  const [first, chat] = await member(user);
  const [second] = await member(user, chat.topic, { store: first.store });
  const tabs = [first, second];
  await Promise.all(tabs.map((tab) => tab.offline()));
  for (const [index, text] of written.entries()) {
    const { client } = tabs[index % 2];
    await client.chat(chat.topic).send(text);
    await becomes(() => Date.now() > client.outbox.get().at(-1).time, true);
  }
  return tabs;
}

test('two tabs that have written offline keep their order', async () => {
  const [first, second] = await writeInTwoTabs('turns', numbers(6));
  await second.online();
  await first.online();
  await becomes(() => payloads('chat/turns'), numbers(6));
});

test('a tab that waits for another one sends its messages first if that is closed', async () => {
  const [first, second] = await writeInTwoTabs('heir', numbers(4));
  await second.online();
  first.kill();
  await becomes(() => payloads('chat/heir'), numbers(4));
});

test('a frozen tab delays no other chat, and is overtaken in its own', async (context) => {
  await cluster.join('chat/elsewhere', ['frozen']);
  const [first, second] = await writeInTwoTabs('frozen', numbers(4));
  first.freeze();
  await second.online();
  await (
    await second.client.chat('chat/elsewhere').send('at once')
  ).published;
  assert.deepEqual(await payloads('chat/frozen'), []);
  const { now } = Date;
  context.mock.method(Date, 'now', () => now() + 30_000);
  await becomes(() => payloads('chat/frozen'), ['1', '3']);
});

test('an open chat keeps its messages while it catches up, or replaces them at once', async () => {
  await publish('chat/reader', numbers(50));
  const [device, chat] = await member('reader');
  let lengths = [];
  chat.messages.subscribe((messages) => lengths.push(messages.length));
  await becomes(() => texts(chat.messages), numbers(50));
  for (const [from, to] of [
    [50, 430],
    [430, 1430],
  ]) {
    await device.offline();
    lengths = [];
    await publish(chat.topic, numbers(to).slice(from));
    await device.online();
    await becomes(() => texts(chat.messages).slice(-50), numbers(to).slice(-50));
    assert.ok(Math.min(...lengths) >= 50, lengths.join());
    assert.equal(texts(chat.messages)[0] === '0', to === 430);
  }
});

test('reconnect replaces a dead socket, and keeps a working one', async () => {
  const [[dead, chat], [alive]] = await Promise.all(
    ['dead', 'alive'].map((user) => member(user, undefined, { mqtt: { keepalive: 3600 } })),
  );
  dead.silence();
  await publish(chat.topic, ['missed']);
  for (const { client } of [alive, dead]) client.reconnect();
  await becomes(() => texts(chat.messages), ['missed']);
  assert.deepEqual([count(dead, 'connect'), count(alive, 'connect')], [2, 1]);
});

test('a join does not visit the other chats', async (context) => {
  const [device, chat] = await member('joining');
  const { mock } = context.mock.method(chat, 'update');
  await cluster.join('chat/further', ['joining']);
  await becomes(() => device.client.chats.get().length, 2);
  assert.equal(mock.callCount(), 0);
});

test('close waits for the last marker', async () => {
  const [device, chat] = await member('hasty');
  await publish(chat.topic, numbers(2));
  await becomes(() => texts(chat.messages), numbers(2));
  for (const { id } of chat.messages.get()) chat.markRead(id);
  await device.client.close();
  await becomes(async () => (await rowOf('hasty')).unread, 0);
});

test('a cold start marks a pushed message as read, and mutes a chat that it does not know', async () => {
  const [device] = await member('cold');
  await device.offline();
  await cluster.join('chat/unknown', ['cold']);
  await publish('chat/cold', ['pushed']);
  const [{ id }] = await cluster.history('chat/cold');
  device.client.chat('chat/cold').markRead(id);
  device.client.chat('chat/unknown').mute(4e12);
  await device.reload();
  await device.online();
  await becomes(
    async () => [(await rowOf('cold')).read, (await rowOf('cold', 'chat/unknown')).muted_until_ms],
    [id, 4e12],
  );
});

test('a marker that the broker refuses hides no later message', async () => {
  const [device, chat] = await member('mistaken');
  chat.markRead('z'.repeat(20));
  await becomes(() => chat.status.get().error?.code, 'bad_request');
  await publish(chat.topic, ['unread']);
  await becomes(() => device.client.chats.get()[0].unread, 1);
});

test("another user's token neither publishes nor fills the cache", async () => {
  await cluster.join('chat/both', ['ann', 'ben']);
  await cluster.join('chat/secret', ['ben']);
  let user = 'ben';
  const device = await cluster.device('ann', { getToken: () => cluster.token(user) });
  const { published } = await device.client.chat('chat/both').send('of ann');
  await becomes(() => device.client.status.get().error?.code, 'token');
  assert.deepEqual(device.client.chats.get(), []);
  user = 'ann';
  await published;
  assert.deepEqual(
    (await cluster.history('chat/both')).map(({ sender }) => sender),
    ['ann'],
  );
});

test("a token's expiry is no refusal", async () => {
  const lifetimes = [4, 3600];
  const errors = new Set();
  const [device] = await member('expiring', undefined, {
    getToken: () => cluster.token('expiring', lifetimes.shift()),
  });
  device.client.status.subscribe(({ error }) => error && errors.add(error.code));
  await becomes(() => [lifetimes, device.client.status.get().state], [[], 'online']);
  assert.deepEqual([...errors], ['offline']);
});

test('a fast clock hides an expiring message only until the next connection', async (context) => {
  const [device, chat] = await member('early');
  await publish(chat.topic, ['for ten minutes'], { expiry_s: 600 });
  await publish(chat.topic, ['for ever']);
  await becomes(() => texts(chat.messages).length, 2);
  await device.offline();
  const { now } = Date;
  context.mock.method(Date, 'now', () => now() + 3600_000);
  await device.reload();
  const { messages } = device.client.chat(chat.topic);
  messages.subscribe(() => {});
  assert.deepEqual(texts(messages), ['for ever']);
  await device.online();
  await becomes(() => texts(messages), ['for ten minutes', 'for ever']);
});

test('a pause sends the outbox and disconnects, and a reconnect during it wins', async () => {
  const [device, chat] = await member('pocket');
  await chat.send('first');
  await Promise.all([device.client.pause(), device.client.reconnect()]);
  assert.equal(device.client.status.get().state, 'online');
  await chat.send('last');
  await device.client.pause();
  await becomes(
    async () => [await payloads(chat.topic), device.sockets.size, device.client.status.get().state],
    [['first', 'last'], 0, 'paused'],
  );
  await chat.send('later');
  await device.online();
  await becomes(() => texts(chat.messages), ['first', 'last', 'later']);
});

test(
  'a store of 0.5.0 opens with its outbox, and a tab of 0.5.0 leaves a newer outbox alone',
  { skip: lacksRelease },
  async () => {
    const { connect } = await importRelease('0.5.0');
    const [old, chat] = await member('upgraded', undefined, { connect });
    await publish(chat.topic, ['cached']);
    await becomes(() => texts(chat.messages), ['cached']);
    old.goOfflineAtMessageId();
    await chat.send('unacknowledged');
    await becomes(() => old.isOffline, true);
    await chat.send('unsent');
    chat.markRead();
    await old.client.close();

    const device = await cluster.device('upgraded', { store: old.store });
    assert.deepEqual(texts(device.client.chat(chat.topic).messages), ['cached']);
    await becomes(
      async () => [await payloads(chat.topic), (await rowOf('upgraded')).unread],
      [['cached', 'unacknowledged', 'unsent'], 0],
    );

    await device.offline();
    await device.client.chat(chat.topic).send(Uint8Array.of(255));
    await device.client.close();
    await old.reload();
    await old.online();
    const { published } = await old.client.chat(chat.topic).send('of 0.5.0');
    await published;
    await device.reload();
    await device.online();
    await becomes(
      async () =>
        (await cluster.history(chat.topic))
          .slice(3)
          .map((message) => message.payload ?? message.payload_base64),
      ['of 0.5.0', '/w=='],
    );
  },
);
