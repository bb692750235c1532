// What a public messenger needs, and views that must equal a new client's, against one node.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { eventsOf, onEvent, sendEvent } from '../../dist/events.js';
import { deliveredTo, readBy, unreadBy } from '../../dist/index.js';
import { messagesWith } from '../../dist/selection.js';
import { windowAt } from '../../dist/window.js';
import { becomes, cluster, member, numbers, publish, rowOf, texts, useNode } from './node.js';
import { importRelease, lacksRelease } from './released.js';
import { eventually } from './rig.js';
import { subscribe } from './views.js';

useNode();

const idsOf = async (topic) => (await cluster.history(topic)).map(({ id }) => id);
const rowIn = ({ client }) => client.chats.get()[0];
const reactionTo = (id) => ({ user_properties: { 'reacts-to': id, 'magpie-quiet': '1' } });
const reactionsIn = ({ messages }) =>
  messages
    .get()
    .map(({ reactions, moreReactions }) => [
      reactions.map(({ emoji }) => emoji).join(''),
      moreReactions,
    ]);
/** The number of entries that pages have brought to the device. */
const paged = ({ packets }) =>
  packets
    .filter(({ topic }) => topic?.startsWith('$history/'))
    .reduce((sum, { payload }) => sum + (JSON.parse(payload).messages?.length ?? 0), 0);

test("a row follows the backend's data, the permission, and the private text of the device that writes last", async () => {
  const [phone, chat] = await member('pinner');
  const [tablet, onTablet] = await member('pinner');
  const fields = () =>
    [phone, tablet].map(rowIn).map((row) => [row.data, row.private, row.mayPublish]);
  await cluster.change(chat.topic, 'pinner', { data: 'moderator', publish: false });
  await becomes(fields, Array(2).fill(['moderator', undefined, false]));
  await phone.offline();
  chat.setPrivate('pinned');
  onTablet.setPrivate('archived');
  await becomes(async () => (await rowOf('pinner')).private, 'archived');
  await phone.reload();
  await becomes(
    () => [phone, tablet].map((device) => rowIn(device).private),
    ['pinned', 'archived'],
  );
  await phone.online();
  await becomes(fields, Array(2).fill(['moderator', 'pinned', false]));
  onTablet.setPrivate(null);
  await cluster.change(chat.topic, 'pinner', { data: null, publish: true });
  await becomes(fields, Array(2).fill([undefined, undefined, true]));
});

test('a field of the private text that was set offline keeps the fields of other devices', async () => {
  const [phone, chat] = await member('fields');
  const [tab, inTab] = await member('fields', chat.topic, { store: phone.store });
  const [tablet, onTablet] = await member('fields');
  const stored = async () => JSON.parse((await rowOf('fields')).private ?? '{}');
  onTablet.setPrivateField('color', 'red');
  await becomes(() => rowIn(phone).private, '{"color":"red"}');
  await Promise.all([phone.offline(), tab.offline()]);
  chat.setPrivateField('pinned', true);
  onTablet.setPrivateField('archived', true);
  onTablet.setPrivateField('color', null);
  await becomes(stored, { archived: true });
  inTab.setPrivateField('rank', 2);
  await Promise.all([phone.online(), tab.online()]);
  const all = { archived: true, pinned: true, rank: 2 };
  await becomes(stored, all);
  await becomes(
    () => [phone, tab, tablet].map((one) => JSON.parse(rowIn(one).private)),
    [all, all, all],
  );
});

test('an edit replaces the mentions', async () => {
  const [, chat] = await member('author');
  const [live] = await member('named', chat.topic);
  const [away] = await member('named', chat.topic);
  const id = await (await chat.send('hello')).published;
  await chat.send('hello, named', { mentions: ['named'] });
  const newest = () => rowIn(live).newest.id;
  for (const [target, mentions, count] of [
    [() => id, ['named'], 2],
    [newest, [], 1],
    [() => id, ['other'], 0],
    [newest, undefined, 1],
  ]) {
    await away.offline();
    await (
      await chat.edit(target(), 'edited', { mentions })
    ).published;
    await away.online();
    const counts = async () => [
      ...[live, away].map(rowIn).flatMap((row) => [row.mentions, row.mentionedBy.length]),
      (await cluster.call('POST', '/unread', { users: ['named'] })).users.named.mentions,
    ];
    await becomes(counts, Array(5).fill(count));
  }
});

test('open views follow the ACL, and only the changed chats get a notice', async () => {
  await cluster.join('chat/untouched', ['ruled']);
  const [device, chat] = await member('ruled');
  const [bystander] = await member('bystander', chat.topic);
  await chat.send('photo', { properties: { kind: 'image' } });
  const images = messagesWith(chat, 'kind', 'image');
  subscribe(chat.messages, images.messages);
  const shown = () => {
    const row = device.client.chats.get().find(({ topic }) => topic === chat.topic);
    return [row.mayPublish, row.newest?.text, texts(chat.messages), texts(images.messages)];
  };
  const allowed = [true, 'photo', ['photo'], ['photo']];
  await becomes(shown, allowed);
  for (const [action, denied] of [
    ['publish', [false, ...allowed.slice(1)]],
    ['history', [true, undefined, [], []]],
  ]) {
    const undo = await cluster.deny(action, chat.topic, 'ruled');
    await becomes(shown, denied);
    await undo();
    await becomes(shown, allowed);
  }
  const notices = ({ packets }) =>
    packets
      .filter(({ topic }) => topic?.startsWith('$chats/chat/'))
      .map(({ payload }) => JSON.parse(payload));
  assert.deepEqual([device, bystander].map(notices), [
    ['updated', 'updated', 'joined', 'joined'].map((event) => ({ event, topic: chat.topic })),
    [],
  ]);
});

test('an unsent mute, private text or clearing ends with its membership', async () => {
  await publish('chat/returner', ['old']);
  const [device, chat] = await member('returner');
  for (const end of [
    () => cluster.leave(chat.topic, 'returner'),
    () => cluster.call('DELETE', '/users/returner/data'),
  ]) {
    await device.offline();
    const stale = device.client.chat(chat.topic);
    stale.setPrivate('pinned');
    stale.mute(4e12);
    stale.clear();
    await end();
    await cluster.join(chat.topic, ['returner']);
    await device.reload();
    await device.online();
    const keys = async () => [...(await device.store.load('')).keys()];
    await becomes(async () => (await keys()).filter((key) => key.includes('/outbox')), []);
    const stored = await rowOf('returner');
    const shown = rowIn(device);
    assert.deepEqual(
      [stored.private, stored.muted_until_ms, stored.cleared],
      [undefined, null, undefined],
    );
    assert.deepEqual(
      [shown.private, shown.mutedUntil, shown.newest?.text],
      [undefined, undefined, 'old'],
    );
  }
});

test(
  'a store of 0.6.0 keeps its outbox, and gets the fields that its rows lack',
  { skip: lacksRelease },
  async () => {
    const { connect } = await importRelease('0.6.0');
    await cluster.join('chat/veteran', ['veteran']);
    await cluster.change('chat/veteran', 'veteran', { data: 'owner' });
    await publish('chat/veteran', ['cached']);
    const [old, chat] = await member('veteran', undefined, { connect });
    await old.offline();
    await chat.send('unsent');
    await old.client.close();
    const device = await cluster.device('veteran', { store: old.store });
    const { messages } = device.client.chat(chat.topic);
    assert.deepEqual(texts(messages), ['cached']);
    await becomes(() => [texts(messages), rowIn(device).data], [['cached', 'unsent'], 'owner']);
  },
);

test('a join does not make old messages unread, and a member without publish deletes its own', async () => {
  const [, chat] = await member('host');
  await cluster.join(chat.topic, ['early']);
  subscribe(chat.members);
  const id = await (await chat.send('before')).published;
  await cluster.join(chat.topic, ['late']);
  await chat.send('after');
  await becomes(
    () => [
      chat.members.get().length,
      chat.messages
        .get()
        .map((message) => unreadBy(chat.members.get(), message).map(({ user }) => user)),
    ],
    [3, [['early'], ['early', 'late']]],
  );
  await cluster.change(chat.topic, 'host', { publish: false });
  await assert.rejects((await chat.edit(id, 'edited')).published, { code: 'not_authorized' });
  await (
    await chat.delete(id)
  ).published;
  assert.ok(!(await idsOf(chat.topic)).includes(id));
});

test('after a revocation, one device gets a new token, and the lost one closes', async () => {
  const [kept] = await member('robbed');
  const tokens = [cluster.token('robbed'), null];
  const [lost] = await member('robbed', undefined, { getToken: () => tokens.shift() });
  await cluster.call('DELETE', '/users/robbed/tokens');
  const stateOf = ({ client }) => [client.status.get().state, client.status.get().error?.code];
  await becomes(
    () => [kept, lost].map(stateOf),
    [
      ['online', undefined],
      ['closed', 'logged_out'],
    ],
  );
  assert.ok(kept.packets.filter(({ cmd }) => cmd === 'connect').length > 1);
});

test('a remaining device is never reported as refused, also with a cache of tokens', async () => {
  let cached;
  const getToken = (_, { refused }) => {
    if (refused || !cached) cached = cluster.token('cached');
    return cached;
  };
  const [kept] = await member('cached', undefined, { getToken });
  const codes = new Set();
  kept.client.status.subscribe(({ error }) => codes.add(error?.code));
  const revoked = cached;
  // The next token then has the second of the revocation.
  await sleep(1020 - (Date.now() % 1000));
  await cluster.call('DELETE', '/users/cached/tokens');
  await becomes(() => [cached !== revoked, kept.client.status.get().state], [true, 'online']);
  assert.deepEqual(codes, new Set([undefined, 'offline']));
});

test('the second tick precedes the read marker, and skips quiet messages', async () => {
  const [, ofWriter] = await member('ticked');
  const [reader, ofReader] = await member('ticker', 'chat/ticked');
  subscribe(ofWriter.members, ofReader.messages);
  const id = await (await ofWriter.send('hello')).published;
  const reaction = await (await ofWriter.react(id, '👍')).published;
  await becomes(() => ofReader.messages.get()[0]?.reactions.length, 1);
  const ticks = () =>
    [deliveredTo, readBy].map((by) => by(ofWriter.members.get(), { id }).map(({ user }) => user));
  await cluster.change('chat/ticked', 'ticker', { receipts: false });
  ofReader.markDelivered();
  await reader.client.pause();
  await cluster.change('chat/ticked', 'ticker', { receipts: true });
  await reader.online();
  ofReader.markDelivered(reaction);
  ofReader.markDelivered();
  await becomes(ticks, [['ticker'], []]);
  assert.equal(ofWriter.members.get().find(({ user }) => user === 'ticker').delivered, id);
  assert.equal((await rowOf('ticker', 'chat/ticked')).unread, 1);
  ofReader.markRead();
  await becomes(ticks, [['ticker'], ['ticker']]);
});

test('a message before a join has the new member as its reader only with all history', async () => {
  const [, ofWriter] = await member('early');
  subscribe(ofWriter.members);
  const first = await (await ofWriter.send('first')).published;
  const [, ofAll] = await member('with-all', 'chat/early');
  await cluster.join('chat/early', ['since-join'], 'joined');
  subscribe(ofAll.messages);
  await becomes(() => texts(ofAll.messages), ['first']);
  ofAll.markRead();
  const readers = (id) => readBy(ofWriter.members.get(), { id }).map(({ user }) => user);
  await becomes(() => readers(first), ['with-all']);
  const second = await (await ofWriter.send('second')).published;
  await cluster.call('PUT', '/users/since-join/chats/chat%2Fearly', { read: second });
  await becomes(() => [first, second].map(readers), [['with-all'], ['since-join']]);
});

test('a draft shows until its final message, and never after it', async () => {
  const [, chat] = await member('drafted');
  const say = (text, key, fields) =>
    publish(chat.topic, [text], { qos: 0, user_properties: { draft: key }, ...fields });
  await say('unverified', 'a', { sender: undefined });
  await say('Hel', 'a');
  await say('Hello', 'a');
  await becomes(() => chat.drafts.get(), [{ sender: 'zoe', key: 'a', text: 'Hello' }]);
  await say('Hello!', 'a', { qos: 1 });
  await becomes(() => [texts(chat.messages), texts(chat.drafts)], [['Hello!'], []]);
  await publish(chat.topic, [''], { deletes: chat.messages.get()[0].id });
  await becomes(() => texts(chat.messages), []);
  await say('late', 'a');
  await say('abandoned', 'b', { sender: 'yan' });
  await becomes(() => texts(chat.drafts), ['abandoned']);
  await becomes(() => texts(chat.drafts), []);
  await say('erased', 'c');
  await becomes(() => texts(chat.drafts), ['erased']);
  await cluster.call('DELETE', '/messages/chat%2Fdrafted');
  await eventually(() => assert.deepEqual(texts(chat.drafts), []), 5);
});

test('an answer of 100 edits opens with one of them, and an erased edit reveals the previous', async () => {
  await publish('chat/streamed', ['question', 'version 0']);
  const [, original] = await idsOf('chat/streamed');
  const versions = numbers(100).map((number) => `version ${number} ${'x'.repeat(1000)}`);
  await publish('chat/streamed', versions, { edits: original });
  const [device, chat] = await member('streamed');
  const view = windowAt(chat, original);
  subscribe(chat.messages);
  const shown = (state) => texts(state).map((text) => text.slice(0, 10));
  await becomes(
    () => [shown(chat.messages), chat.status.get().isLoading],
    [['question', 'version 99'], false],
  );
  assert.ok(device.bytes < 10_000, `${device.bytes} bytes`);
  subscribe(view.messages);
  await becomes(() => shown(view.messages).at(-1), 'version 99');
  await cluster.call(
    'DELETE',
    `/messages/chat%2Fstreamed/${(await idsOf('chat/streamed')).at(-1)}`,
  );
  const newest = () => device.client.chats.get()[0].newest.text.slice(0, 10);
  await becomes(
    () => [shown(chat.messages)[1], shown(view.messages).at(-1), newest()],
    Array(3).fill('version 98'),
  );
});

test('a mention counts behind 99 later messages, until it is deleted', async () => {
  const [live] = await member('buried');
  const mentions = ({ client }) => client.chats.get().map((row) => [row.more, row.mentionedBy]);
  await publish('chat/buried', ['@buried'], { mentions: ['buried'] });
  await publish('chat/buried', numbers(300));
  const fresh = await cluster.device('buried');
  await becomes(() => [live, fresh].map(mentions), Array(2).fill([[true, ['zoe']]]));
  await publish('chat/buried', [''], { deletes: (await idsOf('chat/buried'))[0] });
  await becomes(() => [live, fresh].map(mentions), Array(2).fill([[true, []]]));
  await publish('chat/buried', ['@buried'], {
    edits: (await idsOf('chat/buried'))[0],
    mentions: ['buried'],
  });
  const later = await cluster.device('buried');
  await becomes(() => [live, later].map(mentions), Array(2).fill([[true, ['zoe']]]));
});

test('behind 22,000 reactions, views load a bounded number, and events are complete', async () => {
  await publish('chat/viral', numbers(60));
  const ids = await idsOf('chat/viral');
  const [away, ofAway] = await member('away', 'chat/viral');
  const heard = [];
  onEvent(away.client, ({ text }) => heard.push(text));
  const pausedWindow = windowAt(ofAway, ids[0]);
  subscribe(ofAway.messages, pausedWindow.messages);
  await publish('chat/viral', ['🥇'], reactionTo(ids[0]));
  await becomes(
    () => [reactionsIn(pausedWindow)[0], ofAway.status.get().isLoading],
    [['🥇', false], false],
  );
  await away.client.pause();
  const [voter, ofVoter] = await member('voter', 'chat/viral');
  await (
    await sendEvent(ofVoter, 'vote', 'yes', { target: ids[30] })
  ).published;
  await (
    await sendEvent(ofVoter, 'rename', 'Fans')
  ).published;
  await voter.client.close();
  for (let sent = 0; sent < 22_000; sent += 1000) {
    await publish('chat/viral', Array(1000).fill('👍'), reactionTo(ids[0]));
  }
  await publish('chat/viral', ['last']);
  const [{ id: last }] = (await cluster.call('GET', '/messages/chat%2Fviral?limit=1')).messages;
  await publish('chat/viral', ['🎉'], reactionTo(last));

  const [device, chat] = await member('fan', 'chat/viral');
  subscribe(chat.messages);
  while (chat.status.get().hasOlder) await chat.loadOlder();
  assert.deepEqual(texts(chat.messages), [...numbers(60), 'last']);
  const expected = [['👍', true], ...Array(59).fill(['', true]), ['🎉', false]];
  assert.deepEqual(reactionsIn(chat), expected);
  assert.ok(paged(device) < 3000, `${paged(device)} entries`);
  device.packets.length = 0;
  const window = windowAt(chat, ids[0]);
  subscribe(window.messages);
  await becomes(() => reactionsIn(window), expected.slice(0, 50));
  assert.ok(paged(device) < 5500, `${paged(device)} entries`);
  subscribe(window.events);
  await becomes(() => [texts(eventsOf(chat)), texts(window.events)], [['yes', 'Fans'], ['yes']]);

  await away.online();
  await becomes(
    () => [reactionsIn(ofAway).slice(-50), reactionsIn(pausedWindow), heard],
    [expected.slice(-50), expected.slice(0, 50), ['yes', 'Fans']],
  );
});

test('without filters, a chat still reaches its messages behind many reactions', async () => {
  await publish('chat/dated', ['question']);
  const [id] = await idsOf('chat/dated');
  await publish('chat/dated', ['answer'], { user_properties: { 'replies-to': id } });
  for (let sent = 0; sent < 3000; sent += 1000) {
    await publish('chat/dated', Array(1000).fill('👍'), reactionTo(id));
  }
  const [device, chat] = await member('dated');
  device.lacksFilters = true;
  const thread = messagesWith(chat, 'replies-to', id);
  subscribe(chat.messages, thread.messages);
  await becomes(
    () => [reactionsIn(chat), texts(thread.messages)],
    [
      [
        ['👍', true],
        ['', true],
      ],
      ['answer'],
    ],
  );
});

test('a thread and a media list load only their messages, and follow changes', async () => {
  const image = { user_properties: { kind: 'image' } };
  await publish('chat/album', numbers(70), image);
  await publish('chat/album', numbers(500));
  const ids = await idsOf('chat/album');
  await publish('chat/album', ['edited'], { edits: ids[69] });
  await publish('chat/album', ['reply'], { user_properties: { 'replies-to': ids[3] } });
  const [device, chat] = await member('album');
  const images = messagesWith(chat, 'kind', 'image');
  const thread = messagesWith(chat, 'replies-to', ids[3]);
  subscribe(images.messages, thread.messages);
  const shown = () => [texts(images.messages), texts(thread.messages)];
  await becomes(
    () => shown().map((all) => all.slice(-50)),
    [[...numbers(69).slice(20), 'edited'], ['reply']],
  );
  await images.loadOlder();
  assert.ok(paged(device) < 200, `${paged(device)} entries`);
  await chat.send('live', { replyTo: ids[3] });
  await chat.send('other');
  await becomes(() => chat.outbox.get(), []);
  await device.offline();
  await publish(chat.topic, ['missed'], image);
  await publish(chat.topic, [''], { deletes: ids[0] });
  await device.online();
  await becomes(shown, [
    [...numbers(69).slice(1), 'edited', 'missed'],
    ['reply', 'live'],
  ]);
  assert.deepEqual(
    [images, thread].map(({ status }) => status.get().hasOlder),
    [false, false],
  );
});

test('a window drops a reaction that was deleted during a pause', async () => {
  await publish('chat/undone', numbers(200));
  const ids = await idsOf('chat/undone');
  const [device, chat] = await member('undone');
  const window = windowAt(chat, ids[0]);
  subscribe(window.messages);
  const reaction = await (await chat.react(ids[0], '👍')).published;
  await becomes(() => [window.messages.get()[0]?.reactions.length, chat.outbox.get()], [1, []]);
  await device.client.pause();
  await publish(chat.topic, [''], { deletes: reaction });
  await publish(chat.topic, numbers(300));
  await device.online();
  await becomes(() => window.messages.get()[0].reactions, []);
});

test('a watch is empty while it is refused, and returns with the receipts', async () => {
  const [, chat] = await member('shy');
  subscribe(chat.members);
  const shown = () => [chat.members.get().length, chat.status.get().error?.code];
  await becomes(shown, [1, undefined]);
  await cluster.join(chat.topic, ['shy'], 'all', { receipts: false });
  await becomes(shown, [0, 'not_authorized']);
  await cluster.join(chat.topic, ['shy']);
  await becomes(shown, [1, undefined]);
});

test('a closed row loses a large or an older unread message that expires, and a mute that ends', async () => {
  await cluster.join(['chat/large', 'chat/older'], ['brief']);
  await publish('chat/older', ['goes'], { expiry_s: 3 });
  await publish('chat/older', ['stays']);
  await publish('chat/large', ['x'.repeat(20_000)], { expiry_s: 3 });
  const [device, chat] = await member('brief', 'chat/older');
  chat.mute(Date.now() + 3000);
  await becomes(
    () => device.client.chats.get().map((row) => [row.newest?.text, row.unread, row.mutedUntil]),
    [
      ['stays', 1, undefined],
      [undefined, 0, undefined],
    ],
  );
});

test('a chat that loses its messages returns to the place of its join', async () => {
  const [device, chat] = await member('sorted', 'chat/first');
  await cluster.join('chat/second', ['sorted']);
  const order = () => device.client.chats.get().map(({ topic }) => topic);
  await chat.send('soon cleared');
  await becomes(order, ['chat/first', 'chat/second']);
  chat.clear();
  await becomes(order, ['chat/second', 'chat/first']);
});
