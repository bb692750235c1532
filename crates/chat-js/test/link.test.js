// A client against a mock broker, for the orders of packets that a real one produces only by
// chance.

import assert from 'node:assert/strict';
import { once } from 'node:events';
import { createServer } from 'node:net';
import { test } from 'node:test';
import mqttPacket from 'mqtt-packet';
import { ChatError, connect, memoryStore } from '../dist/index.js';
import { eventually } from './cluster/rig.js';
import { Tab } from './cluster/tab.js';

const V5 = { protocolVersion: 5 };
const ID = '0'.repeat(20);
const UPTO = '1'.repeat(20);
const ROW = {
  joined: ID,
  scope: '',
  latest: null,
  read: ID,
  unread: 0,
  more: false,
  newest: null,
  newest_edit: null,
  upto: UPTO,
};
const ROWS = Array.from({ length: 100 }, (_, index) => ({ ...ROW, topic: `chat/${index}` }));
const CONNACK = {
  cmd: 'connack',
  reasonCode: 0,
  properties: { userProperties: { 'magpie-want': ['id', 'sender'] } },
};
const UNAVAILABLE = { cmd: 'puback', reasonCode: 0x83 };
const ACCEPTED = { cmd: 'puback', properties: { userProperties: { 'magpie-id': ID } } };

/**
 * The broker answers each message with the next list of packets, in one write. Returns the client,
 * the topics and QoS of its messages, and its store. Like 0.6.0, it has no filters for pages.
 */
async function start(context, ...replies) {
  const topics = [];
  const levels = [];
  const server = createServer((socket) => {
    const write = (packets, messageId) =>
      socket.write(
        Buffer.concat(packets.map((packet) => mqttPacket.generate({ messageId, ...packet }, V5))),
      );
    const parser = mqttPacket.parser(V5).on('packet', ({ cmd, topic, payload, qos, messageId }) => {
      if (cmd === 'connect') write([CONNACK]);
      if (cmd !== 'publish') return;
      topics.push(topic);
      levels.push(qos);
      if (!topic.startsWith('$')) return write(replies.shift(), messageId);
      const answer = {
        ...JSON.parse(payload),
        chats: ROWS,
        sync: 's',
        messages: [],
        gap: false,
        next: null,
        ...(payload.includes('without_quiet') && { error: 'unknown field', code: 'bad_request' }),
        ...(topic === '$chats/chat/busy' && { error: 'no leader', code: 'unavailable' }),
      };
      const response = { cmd: 'publish', topic, payload: JSON.stringify(answer) };
      write(qos ? [{ cmd: 'puback' }, response] : [response], messageId);
    });
    socket.on('data', (bytes) => parser.parse(bytes)).on('error', () => {});
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const store = memoryStore();
  const client = await connect({
    store,
    urls: [`mqtt://127.0.0.1:${server.address().port}`],
    user: 'ann',
    getToken: () => 'token',
  });
  context.after(() => client.close().then(() => server.close()));
  return [client, topics, levels, store];
}

test('a temporary refusal that arrives with the DISCONNECT is retried', async (context) => {
  const [client] = await start(
    context,
    [UNAVAILABLE, { cmd: 'disconnect', reasonCode: 0x8b }],
    [ACCEPTED],
  );
  assert.equal(await (await client.chat('chat/1').send('hi')).published, ID);
});

test('a connection beyond a limit of sessions has its own error, and is tried again', async (context) => {
  CONNACK.reasonCode = 0x97;
  try {
    const [client] = await start(context);
    await eventually(() => assert.equal(client.status.get().error?.code, 'connection_limit'));
    CONNACK.reasonCode = 0;
    await eventually(() => assert.equal(client.status.get().state, 'online'));
  } finally {
    CONNACK.reasonCode = 0;
  }
});

test('a message for which the broker closes the connection fails, and blocks no other', async (context) => {
  const [client] = await start(context, [{ cmd: 'disconnect', reasonCode: 0x95 }], [ACCEPTED]);
  const [first, second] = await Promise.all(
    ['poison', 'hi'].map((text) => client.chat('chat/1').send(text)),
  );
  await assert.rejects(first.published, { code: 'too_large' });
  assert.equal(await second.published, ID);
});

test('the retry of a message that was refused at its only attempt needs no search', async (context) => {
  const denied = {
    cmd: 'puback',
    reasonCode: 0x87,
    properties: { userProperties: { 'magpie-final': '1' } },
  };
  const [client, topics] = await start(context, [denied], [ACCEPTED]);
  const { key, published } = await client.chat('chat/1').send('hi');
  await assert.rejects(published, { code: 'not_authorized' });
  client.retry(key);
  await new Promise((resolve) =>
    client.outbox.subscribe((items) => items.length === 0 && resolve()),
  );
  assert.deepEqual(topics, ['$chats/', 'chat/1', 'chat/1']);
});

test('a message beyond the quota fails, and delays no other', async (context) => {
  const refused = {
    cmd: 'puback',
    reasonCode: 0x97,
    properties: { userProperties: { 'magpie-final': 'true' } },
  };
  const [client] = await start(context, [refused], [ACCEPTED]);
  const chat = client.chat('chat/1');
  await assert.rejects((await chat.send('a long text')).published, { code: 'quota_exceeded' });
  assert.equal(await (await chat.send('hi')).published, ID);
});

test('a message overtakes the requests of closed chats', async (context) => {
  const [client, topics] = await start(context, [ACCEPTED]);
  await new Promise((resolve) =>
    client.status.subscribe(({ state }) => state === 'online' && resolve()),
  );
  for (const { topic } of ROWS) client.chat(topic).mute(1);
  const { published } = await client.chat('chat/1').send('hi');
  await published;
  // The list, and the 16 requests that are in flight.
  assert.equal(topics.indexOf('chat/1'), 17);
});

test('markers go at QoS 0 until they take half of the slots', async (context) => {
  const [client, , levels] = await start(context, [ACCEPTED]);
  await new Promise((resolve) =>
    client.status.subscribe(({ state }) => state === 'online' && resolve()),
  );
  for (const { topic } of ROWS.slice(0, 9)) client.chat(topic).markRead(UPTO);
  const { published } = await client.chat('chat/1').send('hi');
  await published;
  assert.deepEqual(levels.slice(1, 10), [0, 0, 0, 0, 0, 0, 0, 1, 1]);
});

test('no connection publishes a message before its attempt is stored', async (context) => {
  const [client, topics, , store] = await start(context, [ACCEPTED]);
  const { save } = store;
  let isStored = false;
  const releases = [];
  context.mock.method(store, 'save', async (records) => {
    if (!isStored && [...records.values()].some((record) => record?.attempt)) {
      await new Promise((release) => releases.push(release));
    }
    return save(records);
  });
  const { published } = await client.chat('chat/1').send('hi');
  await eventually(() => assert.equal(releases.length, 1));
  client.host.link().close(new ChatError('offline', 'cut'));
  await eventually(() => assert.ok(releases.length === 2 || topics.includes('chat/1')));
  assert.ok(!topics.includes('chat/1'));
  isStored = true;
  releases.forEach((release) => release());
  assert.equal(await published, ID);
});

test('a broker without filters is asked for them only once', async (context) => {
  const [client, topics] = await start(context);
  await new Promise((resolve) =>
    client.status.subscribe(({ state }) => state === 'online' && resolve()),
  );
  const link = client.host.link();
  for (const chat of ['chat/1', 'chat/2']) {
    assert.equal((await link.page(chat, { limit: 1, without_quiet: true })).isFiltered, undefined);
  }
  assert.deepEqual(topics.slice(1), ['$history/chat/1', '$history/chat/1', '$history/chat/2']);
});

/** Runs the app with stopped timers and a stopped clock, so that only events can end a wait. */
function withoutTime(context, app) {
  const now = Date.now();
  context.mock.method(Date, 'now', () => now);
  const tab = new Tab();
  tab.stopTimers();
  context.after(() => tab.startTimers());
  return tab.run(app);
}

for (const end of ['pause', 'close']) {
  test(
    `${end} right after connect sends the message and the marker`,
    { timeout: 60_000 },
    (context) =>
      withoutTime(context, async () => {
        const [client, topics] = await start(context, [ACCEPTED]);
        const chat = client.chat('chat/1');
        await chat.send('on my way');
        chat.markRead(UPTO);
        await client[end]();
        assert.deepEqual(topics.sort(), ['$chats/', '$chats/chat/1', 'chat/1']);
      }),
  );

  test(
    `${end} needs no timer, although a message and a marker wait for a retry`,
    { timeout: 60_000 },
    (context) =>
      withoutTime(context, async () => {
        const [client, topics] = await start(context, [UNAVAILABLE], [ACCEPTED], [UNAVAILABLE]);
        client.chat('chat/busy').markRead(UPTO);
        await client.chat('chat/1').send('delayed');
        await (
          await client.chat('chat/2').send('accepted')
        ).published;
        await client[end]();
        assert.equal(topics.filter((topic) => topic === 'chat/1').length, 2);
        assert.deepEqual([await client.countUnsent(), client.host.link()], [1, undefined]);
      }),
  );
}

test('a pause needs no timer while the client cannot connect', { timeout: 60_000 }, (context) =>
  withoutTime(context, async () => {
    const getToken = () => Promise.reject(new Error('no network'));
    const client = await connect({ urls: ['mqtt://127.0.0.1:1'], user: 'ann', getToken });
    await client.chat('chat/1').send('hi');
    await client.close();
    assert.equal(await client.countUnsent(), 1);
  }),
);
