// The cases that a random schedule does not reach, against one node.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:http';
import { json } from 'node:stream/consumers';
import { after, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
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

let isCheckDown = false;
const checker = createServer(async (request, response) => {
  const { payload } = await json(request);
  const verdict =
    payload === 'darn' ? { result: 'deny', reason: 'be polite' } : { result: 'allow' };
  response.writeHead(isCheckDown ? 503 : 200).end(JSON.stringify(verdict));
});

after(() => checker.close());
useNode(async () => {
  await once(checker.listen(0, '127.0.0.1'), 'listening');
  const check = `[publish_check]\nurl = "http://127.0.0.1:${checker.address().port}/"\nfilters = ["chat/checked"]\n`;
  return `[session]\nmax_packet_size = "64KiB"\nreceive_maximum = 5\nenforce_receive_maximum = true\n${check}`;
});

test('a message that is too large or denied keeps its text across a reload, and delays no other', async () => {
  const [device, chat] = await member('refused', 'chat/checked');
  const sent = await Promise.all(
    ['가'.repeat(30_000), 'darn', 'hello'].map((text) => chat.send(text)),
  );
  await assert.rejects(sent[0].published, { code: 'too_large' });
  await assert.rejects(sent[1].published, { code: 'not_authorized', message: 'be polite' });
  await sent[2].published;
  await becomes(() => chat.outbox.get().length, 2);
  await device.reload();
  await becomes(
    () => device.client.outbox.get().map(({ text, error }) => [text.length, error.code]),
    [
      [30_000, 'too_large'],
      [4, 'not_authorized'],
    ],
  );
  assert.equal(device.packets.filter((packet) => packet.cmd === 'disconnect').length, 0);
});

test('a message waits while its check is down, and other chats do not', async () => {
  await cluster.join('chat/free', ['patient']);
  const [device, chat] = await member('patient', 'chat/checked');
  isCheckDown = true;
  const waiting = await chat.send('later');
  const { published } = await device.client.chat('chat/free').send('now');
  await published;
  assert.deepEqual(
    chat.outbox.get().map(({ text, error }) => [text, error]),
    [['later', undefined]],
  );
  isCheckDown = false;
  assert.equal(await waiting.published, (await cluster.history('chat/checked')).at(-1).id);
});

test('the largest message is sent, and pages of such messages are read', async () => {
  const [device, chat] = await member('large');
  // The fixed header, the topic, the packet id, and the properties with the key.
  const largest = 65_536 - 4 - (2 + chat.topic.length) - 2 - (1 + 5 + 10 + 16);
  for (const letter of 'abc') await (await chat.send(letter.repeat(largest))).published;
  await assert.rejects((await chat.send('x'.repeat(largest + 1))).published, {
    code: 'too_large',
    message: /has 65537 bytes/,
  });
  const [, fresh] = await member(device.user);
  await fresh.loadOlder();
  assert.deepEqual(
    texts(fresh.messages).map((text) => [text[0], text.length]),
    [...'abc'].map((letter) => [letter, largest]),
  );
});

test('after a lost PUBACK and a forgotten key, a message is neither published again nor brought back', async () => {
  for (const [user, isDeleted] of [
    ['tunnel', false],
    ['regret', true],
  ]) {
    const [device, chat] = await member(user);
    device.goOfflineAtMessageId();
    const { key } = await chat.send('once');
    await becomes(() => device.isOffline, true);
    await device.client.close();
    const [{ id }] = await cluster.history(chat.topic);
    if (isDeleted) await cluster.call('POST', '/publish', { topic: chat.topic, deletes: id });
    // The broker knows no key of another client id, as if that had expired.
    const [[name, item]] = [...(await device.store.load(''))].filter(([name]) =>
      name.endsWith(key),
    );
    const attempt = { ...item.attempt, clientId: 'forgotten', time: Date.now() - 25 * 60_000 };
    await device.store.save(new Map([[name, { ...item, attempt }]]));
    await device.reload();
    await device.online();
    await becomes(
      () => device.client.outbox.get().map(({ text, error }) => [text, error?.code]),
      isDeleted ? [['once', 'unknown_outcome']] : [],
    );
    assert.deepEqual(await payloads(chat.topic), [isDeleted ? '' : 'once']);
    device.client.retry(key);
    await becomes(() => payloads(chat.topic), isDeleted ? ['', 'once'] : ['once']);
  }
});

test('a chat opens with its messages behind many reactions, also offline, and scrolls back to the first', async () => {
  await publish('chat/popular', numbers(130));
  const { id } = (await cluster.history('chat/popular')).at(-1);
  await publish('chat/popular', Array(300).fill('👍'), {
    user_properties: { 'reacts-to': id, 'magpie-quiet': '1' },
  });
  const [device, chat] = await member('fan', 'chat/popular');
  chat.messages.subscribe(() => {});
  await becomes(() => texts(chat.messages).slice(-50), numbers(130).slice(-50));
  while (chat.status.get().hasOlder) await chat.loadOlder();
  assert.deepEqual(texts(chat.messages), numbers(130));
  await device.offline();
  await device.reload();
  assert.deepEqual(texts(device.client.chat(chat.topic).messages), numbers(130).slice(-100));
  await assert.rejects(device.client.chat(chat.topic).loadOlder(), { code: 'offline' });
});

test('a device that has missed much begins again with the newest page', async () => {
  const [device, chat] = await member('sleeper');
  await device.offline();
  await publish(chat.topic, numbers(900));
  chat.messages.subscribe(() => {});
  await device.online();
  await becomes(
    () => [texts(chat.messages).slice(-50), chat.status.get().isLoading],
    [numbers(900).slice(-50), false],
  );
  assert.deepEqual(
    [device.client.chats.get()[0].unread, device.client.chats.get()[0].more],
    [99, true],
  );
  assert.ok(texts(chat.messages).length < 200);
});

test('200 chats are marked as read offline, and then cost little', async (context) => {
  const topics = numbers(200).map((number) => `chat/many${number}`);
  await cluster.join(topics, ['busy']);
  await cluster.call('POST', '/publish', {
    messages: topics.map((topic) => ({ topic, payload: 'hello' })),
  });
  const [device] = await member('busy', topics[0]);
  await device.offline();
  for (const topic of topics) device.client.chat(topic).markRead();
  await device.reload();
  await device.online();
  await becomes(
    async () =>
      (await cluster.call('GET', '/users/busy/chats')).chats.filter((row) => row.unread === 0)
        .length,
    200,
  );
  for (let round = 0; round < 2; round++) {
    await device.offline();
    device.packets.length = 0;
    await device.online();
  }
  context.diagnostic(`a reconnect: ${device.bytes} bytes`);
  assert.ok(device.bytes < 2000, `${device.bytes} bytes`);
});

test('watchers see receipts, presence, typing and members, until they unsubscribe', async () => {
  const [device, chat] = await member('watcher', 'chat/watched');
  const unsubscribe = chat.members.subscribe(() => {});
  const [other, ofOther] = await member('other', 'chat/watched');
  const seen = () => chat.members.get().find(({ user }) => user === 'other');
  const { joined } = await rowOf('other', chat.topic);
  const present = { user: 'other', joined, hasAllHistory: true, online: true, typing: false };
  await becomes(seen, { ...present, read: undefined, delivered: undefined });
  ofOther.typing();
  await becomes(() => seen().typing, true);
  const id = await (await ofOther.send('hi')).published;
  await becomes(() => texts(ofOther.messages), ['hi']);
  ofOther.markRead();
  await becomes(seen, { ...present, read: id, delivered: id });
  await other.offline();
  await becomes(() => seen().online, false);
  await cluster.leave(chat.topic, 'other');
  await becomes(seen, undefined);
  unsubscribe();
  await becomes(
    () => device.packets.some(({ payload }) => String(payload).includes('"watch":false')),
    true,
  );
  await cluster.leave(chat.topic, 'watcher');
  await becomes(
    () => [chat.status.get().isMember, texts(chat.messages), device.client.chats.get()],
    [false, [], []],
  );
});

test('a message disappears from the page and the store, also offline', async () => {
  const [device, chat] = await member('fleeting');
  await chat.send('stays');
  await chat.send('goes', { expiresIn: 4 });
  await becomes(() => texts(chat.messages), ['stays', 'goes']);
  await device.offline();
  await becomes(
    async () => [
      texts(chat.messages),
      JSON.stringify([...(await device.store.load(''))]).includes('goes'),
    ],
    [['stays'], false],
  );
});

test('a cache is dropped at its maximum age', async () => {
  const [device, chat] = await member('aged', 'chat/aged', { maxAge: 2000 });
  await chat.send('old');
  await becomes(() => texts(chat.messages), ['old']);
  await device.offline();
  await becomes(
    async () => [device.client.chats.get(), (await device.store.load('')).size],
    [[], 0],
  );
  await device.online();
  assert.deepEqual(texts(chat.messages), ['old']);
});

test('a store that has lost records while a client was running is not trusted', async () => {
  await cluster.join('chat/other', ['wiped']);
  const [device, chat] = await member('wiped');
  await device.store.save(
    new Map([...(await device.store.load('')).keys()].map((key) => [key, undefined])),
  );
  const { published } = await chat.send('afterwards');
  await published;
  await becomes(() => texts(chat.messages), ['afterwards']);
  await device.reload();
  await device.online();
  assert.equal(device.client.chats.get().length, 2);
});

test('a token is used until the broker refuses it, and the status names a wrong one', async () => {
  const tokens = ['wrong', cluster.token('renewed', 4), cluster.token('renewed')];
  const errors = new Set();
  await cluster.join('chat/renewed', ['renewed']);
  const device = await cluster.device('renewed', { getToken: () => tokens.shift() });
  device.client.status.subscribe(({ error }) => errors.add(error?.code));
  await becomes(() => tokens.length, 0);
  await device.online();
  await device.offline();
  await device.online();
  assert.ok(errors.has('not_authorized') && !errors.has('token'), [...errors].join());
});

test('a chat without permission for history reports that, asks once, and follows a change of the permission', async () => {
  await cluster.join('chat/closed', ['blind'], 'none');
  const device = await cluster.device('blind');
  const chat = device.client.chat('chat/closed');
  chat.messages.subscribe(() => {});
  await becomes(() => chat.status.get().error?.code, 'not_authorized');
  await publish(chat.topic, ['live']);
  await becomes(() => texts(chat.messages), ['live']);
  await sleep(300);
  assert.equal(device.packets.filter(({ topic }) => topic === '$history/chat/closed').length, 2);
  await cluster.join(chat.topic, ['blind'], 'all');
  await becomes(() => [chat.status.get().error, chat.status.get().hasOlder], [undefined, false]);
  await cluster.join(chat.topic, ['blind'], 'none');
  await becomes(() => texts(chat.messages), []);
});
