// A client that never gets a token, and so never opens a socket.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setImmediate as turn } from 'node:timers/promises';
import { ref } from '@vue/reactivity';
import { Copy } from '../dist/copy.js';
import { connect, indexedDbStore, memoryStore } from '../dist/index.js';
import { messagesWith } from '../dist/selection.js';

const OPTIONS = {
  urls: ['mqtt://127.0.0.1:1'],
  user: 'ann',
  getToken: () => Promise.reject(new Error('no network')),
};

const EMPTY_ROW = {
  topic: 'chat/1',
  joined: '0',
  latest: null,
  read: '0',
  unread: 0,
  more: false,
  newest: null,
  newest_edit: null,
  upto: '0',
};

async function open(context, options) {
  const client = await connect({ ...OPTIONS, ...options });
  context.after(() => client.close());
  await turn();
  return client;
}

const texts = (client) => client.outbox.get().map((item) => item.text);

test('mistakes in the options name the option', async () => {
  for (const wrong of [
    { urls: 'ws://host' },
    { urls: [] },
    { urls: ['http://host'] },
    { user: '' },
    { getToken: 'secret' },
    { maxAge: NaN },
    { store: memoryStore },
  ]) {
    await assert.rejects(connect({ ...OPTIONS, ...wrong }), {
      name: 'ChatError',
      code: 'bad_request',
      message: new RegExp(`^${Object.keys(wrong)[0]} `),
    });
  }
  await assert.rejects(connect(), { code: 'bad_request' });
  assert.throws(indexedDbStore, { code: 'storage', message: /memoryStore/ });
});

test('the status has the reason why there is no token', async (context) => {
  const { state, error } = (await open(context)).status.get();
  assert.deepEqual([state, error.code, error.cause.message], ['offline', 'token', 'no network']);
});

test('what would close the connection is refused', async (context) => {
  const client = await open(context);
  for (const topic of ['', 'chat/#', 'chat/+/x', '$chats/', 'a\0', undefined]) {
    assert.throws(() => client.chat(topic), { code: 'bad_request' });
  }
  const chat = client.chat('chat/1');
  const wrong = [
    { properties: { 'magpie-id': '1' } },
    { properties: { a: 'x'.repeat(70_000) } },
    { properties: { a: 1 } },
    { properties: 'ab' },
    { expiresIn: 0.5 },
    { mentions: 'ben' },
    { mentions: ['a\0'] },
    { mentions: Array(51).fill('ben') },
  ];
  for (const options of wrong) {
    await assert.rejects(chat.send('hi', options), { code: 'bad_request' });
  }
  await assert.rejects(chat.edit('0'.repeat(20), 'hi', { mentions: 'ben' }), {
    code: 'bad_request',
  });
  for (const sent of [chat.delete(undefined), chat.react('👍', '0'.repeat(20))]) {
    await assert.rejects(sent, { code: 'bad_request', message: /not a message id/ });
  }
  assert.deepEqual(texts(client), []);
});

test('a private text has at most 512 bytes', async (context) => {
  const chat = (await open(context)).chat('chat/1');
  chat.setPrivate('é'.repeat(256));
  for (const wrong of ['é'.repeat(257), undefined, {}]) {
    assert.throws(() => chat.setPrivate(wrong), { code: 'bad_request' });
  }
  for (const wrong of [['a', 'é'.repeat(256)], ['a'], ['a', NaN], ['a', {}], [1, true]]) {
    assert.throws(() => chat.setPrivateField(...wrong), { code: 'bad_request' });
  }
});

test('a lone surrogate is refused where a request or a key would have it', async (context) => {
  const chat = (await open(context)).chat('chat/1');
  const refusal = { name: 'ChatError', code: 'bad_request' };
  chat.setPrivate('📌');
  messagesWith(chat, '📌', '📌');
  for (const text of ['\ud83d', 'a\udccc', '\udccc\ud83d']) {
    assert.throws(() => chat.setPrivate(text), refusal);
    assert.throws(() => messagesWith(chat, text, 'value'), refusal);
    assert.throws(() => messagesWith(chat, 'name', text), refusal);
    await assert.rejects(connect({ ...OPTIONS, user: text }), refusal);
  }
});

test('a login that has ended closes the client, and leaves its store', async (context) => {
  const store = memoryStore();
  const first = await open(context, { store });
  await first.chat('chat/1').send('a');
  const { state, error } = (await open(context, { store, getToken: () => null })).status.get();
  assert.deepEqual([state, error.code, await first.countUnsent()], ['closed', 'logged_out', 1]);
});

test('clearing an unknown chat fails', async (context) => {
  const client = await open(context);
  assert.throws(() => client.chat('chat/1').clear(), {
    code: 'bad_request',
    message: /cannot clear chat\/1/,
  });
});

test('a tab adopts the outbox of a closed tab, in order, and not that of an open tab or of another user', async (context) => {
  const store = memoryStore();
  const first = await open(context, { store });
  const sent = await Promise.all(['a', 'b'].map((text) => first.chat('chat/1').send(text)));
  const second = await open(context, { store });
  const third = await open(context, { store });
  const ben = await open(context, { store, user: 'ben' });
  assert.deepEqual([first, second, third].map(texts), [['a', 'b'], [], []]);
  assert.deepEqual([await second.countUnsent(), await ben.countUnsent()], [2, 0]);
  await first.close();
  await assert.rejects(sent[0].published, { code: 'closed' });
  await turn();
  assert.deepEqual([second, third, ben].map(texts), [['a', 'b'], [], []]);
  second.discard(sent[0].key);
  await second.close();
  await turn();
  assert.deepEqual(texts(third), ['b']);
});

test('a paused tab leaves the outbox of a closed tab to the others, until it resumes', async (context) => {
  const store = memoryStore();
  const first = await open(context, { store });
  await first.chat('chat/1').send('a');
  const paused = await open(context, { store });
  const running = await open(context, { store });
  await paused.pause();
  await first.close();
  await turn();
  assert.deepEqual([paused, running].map(texts), [[], ['a']]);
  await running.close();
  paused.reconnect();
  await turn();
  assert.deepEqual(texts(paused), ['a']);
});

test('clearing the store closes all its clients, and none writes again', async (context) => {
  const store = memoryStore();
  const first = await open(context, { store });
  const second = await open(context, { store });
  await second.chat('chat/1').send('a');
  await store.clear();
  await turn();
  await assert.rejects(second.chat('chat/1').send('b'), { code: 'closed' });
  assert.deepEqual([first.status.get().state, (await store.load('')).size], ['closed', 0]);
});

test('a message that cannot be stored is rejected, and so is one beyond the limit', async (context) => {
  const store = memoryStore();
  const client = await open(context, { store });
  const failing = context.mock.method(store, 'save', () => Promise.reject(new Error('quota')));
  await assert.rejects(client.chat('chat/1').send('lost?'), { code: 'storage', message: /quota/ });
  failing.mock.restore();
  for (let count = 0; count < 1000; count++) await client.chat('chat/1').send('hi');
  await assert.rejects(client.chat('chat/1').send('hi'), { code: 'outbox_full' });
  assert.ok(!texts(client).includes('lost?'));
});

test('a snapshot keeps its identity until it changes, and a listener gets each change', async (context) => {
  const client = await open(context);
  const one = client.chat('chat/1');
  const other = client.chat('chat/2');
  const seen = [];
  const unsubscribe = one.outbox.subscribe((items) => seen.push(items.length));
  const before = one.outbox.get();
  await other.send('elsewhere');
  assert.equal(one.outbox.get(), before);
  await one.send('here');
  await turn();
  unsubscribe();
  await one.send('unseen');
  await turn();
  assert.deepEqual(seen, [0, 1]);
});

test("a client and its chats work inside Vue's ref", async (context) => {
  const client = ref(await open(context));
  await ref(client.value.chat('chat/1')).value.send('hi');
  assert.deepEqual(texts(client.value), ['hi']);
});

test('a copy is bounded, and reactions do not displace its messages', () => {
  const copy = Copy.of('ann', EMPTY_ROW, 0);
  let time = 0;
  const receive = (count, properties) => {
    for (let index = 0; index < count; index++) {
      time++;
      const id = String(time).padStart(6, '0');
      copy.takeLive({ id, time, sender: 'ben', text: 'x', properties });
    }
  };
  receive(150, {});
  receive(2100, { 'magpie-quiet': '1' });
  assert.deepEqual(
    [copy.entries.length, copy.entries[0].id, copy.hasOlder, copy.reactionsFrom],
    [2100, '000051', true, '000251'],
  );
  receive(2100, { 'magpie-edits': '000150' });
  assert.deepEqual(
    [copy.stored.range.entries.length, copy.entries[0].id, copy.need],
    [2000, '000150', undefined],
  );
});

test('own messages do not displace the unread ones that a row counts', () => {
  const copy = Copy.of('ann', EMPTY_ROW, 0);
  for (let id = 100; id < 400; id++) {
    copy.takeLive({
      id: String(id),
      time: id,
      sender: id % 2 ? 'ben' : 'ann',
      text: 'x',
      mentions: ['ann'],
      properties: {},
    });
  }
  assert.deepEqual([copy.summary.unread, copy.summary.mentions, copy.need], [99, 99, undefined]);
});
