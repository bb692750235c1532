// `node cases.mjs` lists the cases. `node cases.mjs NAME TOPIC URL...` runs one, in a new chat of Ann and Ben.

import assert from 'node:assert/strict';
import { setTimeout as sleep } from 'node:timers/promises';
import { isDeepStrictEqual } from 'node:util';
import { Phone } from './phone.mjs';

const [name, topic, ...urls] = process.argv.slice(2);

const CASES = {
  async 'Korean text and binary payloads arrive live, and from history'() {
    const [ann, ben] = await online('ann', 'ben');
    const text = '안녕하세요 👋';
    const bytes = ann.phone.evaluate('Uint8Array.from({ length: 5000 }, (_, index) => index)');
    const received = [];
    ben.onMessage(ben.client, (message) => received.push(message));
    await ann.chat.send(text);
    await ann.chat.send(bytes);
    const contents = (messages) => messages.map((message) => message.text ?? [...ben.bytesOf(message)]);
    await becomes(() => contents(received), [text, [...bytes]]);
    const tablet = await start('ben', ':memory:');
    await becomes(() => contents(tablet.chat.messages.get()), [text, [...bytes]]);
  },

  async 'a mention counts in the chat list until it is read'() {
    const [ann, ben] = await online('ann', 'ben');
    const counts = () => ben.client.chats.get().flatMap((row) => (row.topic === topic ? [row.unread, row.mentions] : []));
    await ann.chat.send('hello');
    await ann.chat.send('@ben', { mentions: ['ben'] });
    await becomes(counts, [2, 1]);
    ben.chat.markRead();
    await becomes(counts, [0, 0]);
  },

  async 'a window in old history shows a later edit'() {
    const [ann] = await online('ann');
    const sent = await Promise.all(Array.from({ length: 200 }, (_, index) => ann.chat.send(String(index))));
    const ids = await Promise.all(sent.map(({ published }) => published));
    const ben = await start('ben');
    const { messages, status } = ben.windowAt(ben.chat, ids[10]);
    messages.subscribe(() => {});
    await becomes(() => [status.get().target, status.get().hasNewer], [ids[10], true]);
    await ann.chat.edit(ids[10], '수정');
    await becomes(() => messages.get().find(({ id }) => id === ids[10]).text, '수정');
  },

  async 'pause takes the user offline, and reconnect catches up'() {
    const [ann, ben] = await online('ann', 'ben');
    const expected = [];
    for (const [paused, other] of [[ann, ben], [ben, ann]]) {
      const isOnline = () => other.chat.members.get().find(({ user }) => user === paused.client.user)?.online;
      other.chat.members.subscribe(() => {});
      await becomes(isOnline, true);
      await paused.client.pause();
      await becomes(isOnline, false);
      await paused.chat.send('queued');
      await (await other.chat.send('missed')).published;
      assert.equal(paused.client.status.get().state, 'paused');
      paused.client.reconnect();
      expected.push('missed', 'queued');
      await becomes(() => [texts(ann.chat.messages), texts(ben.chat.messages)], [expected, expected]);
    }
  },

  async 'a reply from a notification is sent and disconnects without timers'() {
    const [ben] = await online('ben');
    ben.chat.members.subscribe(() => {});
    const id = await (await ben.chat.send('question')).published;
    const { phone, client, chat } = await start('ann');
    phone.hasTimers = false;
    // The deadline of the pause must not depend on the speed of this machine.
    phone.evaluate('{ const now = Date.now(); Date.now = () => now; }');
    await chat.send('answer');
    chat.markRead(id);
    client.pause();
    const seen = () => ben.chat.members.get().flatMap(({ user, read, online }) => (user === 'ann' ? [read, online] : []));
    await becomes(() => [texts(ben.chat.messages), seen(), phone.isConnected], [['question', 'answer'], [id, false], false]);
  },

  async 'the cache and the outbox survive a killed app'() {
    const [ann, ben] = await online('ann', 'ben');
    await ben.chat.send('cached');
    await becomes(() => texts(ann.chat.messages), ['cached']);
    await ann.client.pause();
    await ann.chat.send('하나');
    await ann.chat.send('둘');
    ann.phone.kill();
    const { chat } = await start('ann');
    assert.deepEqual(texts(chat.messages), ['cached']);
    await chat.send('셋');
    await becomes(() => [texts(ben.chat.messages), texts(chat.outbox)], [['cached', '하나', '둘', '셋'], []]);
  },

  async 'an error names each missing global'() {
    // MQTT.js needs this one at its import, before the library can check it.
    assert.throws(() => new Phone('delete globalThis.AbortController'), /Abort(Controller|Signal)/);
    const unnamed = [];
    for (const missing of ['TextEncoder', 'atob', 'btoa', 'queueMicrotask', 'WebSocket']) {
      try {
        const client = await new Phone(`delete globalThis.${missing}`).library.connect(access('ann'));
        await becomes(() => !!client.status.get().error, true);
        throw client.status.get().error;
      } catch (error) {
        if (!error.message.includes(missing)) unnamed.push(`${missing}: ${error.message}`);
      }
    }
    assert.deepEqual(unnamed, []);
  },
};

const access = (user) => ({ urls, user, getToken: () => 'correct horse' });
const texts = (state) => Array.from(state.get(), ({ text }) => text);

/** Starts an app with the chat open. The two users have different implementations of `AbortController`. */
async function start(user, file = `${user}-${encodeURIComponent(topic)}.db`) {
  const phone = new Phone(user === 'ann' ? 'useOlderAbortController()' : '');
  const client = await phone.library.connect({ ...access(user), store: phone.openStore(file) });
  const chat = client.chat(topic);
  chat.messages.subscribe(() => {});
  return { ...phone.library, phone, client, chat };
}

async function online(...users) {
  const apps = await Promise.all(users.map((user) => start(user)));
  for (const { client } of apps) await becomes(() => client.status.get().error?.message ?? client.status.get().state, 'online');
  return apps;
}

/** The clone has this context's prototypes, which a strict comparison needs. */
async function becomes(read, expected) {
  for (let tries = 0; tries < 600 && !isDeepStrictEqual(structuredClone(read()), expected); tries++) await sleep(50);
  assert.deepEqual(structuredClone(read()), expected);
}

if (name) await CASES[name]();
else console.log(Object.keys(CASES).join('\n'));
process.exit();
