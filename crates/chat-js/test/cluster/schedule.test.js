// Seeded random schedules against three nodes. After each round, every view of every device equals
// a fresh read and a new client's view, and each message was published once. SEED chooses the
// operations, but not their timing. ROUNDS makes it longer.

import assert from 'node:assert/strict';
import { mock, test } from 'node:test';
import { setTimeout as sleep } from 'node:timers/promises';
import { eventsOf, onMessage, sendEvent } from '../../dist/events.js';
import { messagesWith } from '../../dist/selection.js';
import { quote, windowAt } from '../../dist/window.js';
import { STORES } from '../stores.js';
import { Cluster, eventually, hasMessageId } from './rig.js';
import { compareChat, compareLists, subscribe } from './views.js';

const SEED = Number(process.env.SEED ?? 1);
const ROUNDS = Number(process.env.ROUNDS ?? 3);
const STEPS = 120;
const USERS = ['ann', 'ben', '지민'];
const TOPICS = ['chat/1', 'chat/2', 'chat/가족'];
/** How often each operation is picked, relative to the others. */
const WEIGHTS = {
  send: 30,
  burst: 2,
  edit: 8,
  delete: 8,
  react: 8,
  deleteReaction: 4,
  event: 3,
  expiring: 4,
  large: 3,
  private: 3,
  data: 2,
  receipts: 2,
  forbid: 1,
  select: 3,
  quote: 3,
  hasty: 3,
  background: 3,
  read: 8,
  mute: 2,
  open: 8,
  older: 2,
  eraseMessage: 2,
  eraseTopic: 1,
  eraseUser: 1,
  rejoin: 1,
  jump: 6,
  scroll: 3,
  clear: 1,
  reload: 2,
  kill: 3,
  freeze: 4,
  silence: 2,
  pause: 2,
  cut: 3,
  loseAck: 6,
  offline: 2,
  online: 6,
};
const WEIGHTED_NAMES = Object.entries(WEIGHTS).flatMap(([name, weight]) =>
  Array(weight).fill(name),
);

const propertyOf = (message, name) =>
  message.user_properties?.find((pair) => pair[0] === name)?.[1];

/** What a chat shows, from history alone. It shares no code with the library. */
function expectedMessages(history) {
  const isShown = (message) =>
    !message.edits && !message.deletes && propertyOf(message, 'magpie-quiet') === undefined;
  return history.filter(isShown).map(({ id, sender, payload }) => {
    const reactions = new Map(
      history
        .filter((one) => propertyOf(one, 'reacts-to') === id)
        .map((one) => [`${one.payload} ${one.sender}`, one]),
    );
    const standing = [...reactions]
      .filter(([, one]) => !propertyOf(one, 'reacts-off'))
      .map(([name]) => name);
    return {
      id,
      sender,
      text: history.findLast((one) => one.edits === id)?.payload ?? payload,
      moreReactions: false,
      reactions: standing.sort(),
    };
  });
}

const shownMessages = (chat) =>
  chat.messages.get().map(({ id, sender, text, reactions, moreReactions }) => ({
    id,
    sender,
    text,
    moreReactions,
    reactions: reactions.flatMap((one) => one.users.map((user) => `${one.emoji} ${user}`)).sort(),
  }));

class Schedule {
  state = SEED;
  /** The messages that users have written: their key, topic, user and text. */
  written = [];
  removedIds = new Set();
  /** The open `window`, `selection` and `quote` of each chat object. */
  views = new WeakMap();
  /** The ids that each chat object's listener has got. */
  heard = new WeakMap();
  changes = [];
  counts = {};
  texts = 0;

  constructor(cluster, devices) {
    Object.assign(this, { cluster, devices });
    devices.forEach((device) => this.listen(device));
  }

  listen({ client }) {
    onMessage(client, ({ id }, chat) =>
      this.heard.set(chat, [...(this.heard.get(chat) ?? []), id]),
    );
  }

  below(bound) {
    this.state = (Math.imul(this.state, 1664525) + 1013904223) >>> 0;
    return Math.floor((this.state / 2 ** 32) * bound);
  }

  pick(items) {
    return items[this.below(items.length)];
  }

  /** Replaces one of the chat's views. `create` makes it for a chat object. */
  openView(chat, name, create) {
    const views = this.views.get(chat) ?? {};
    views[name]?.close();
    const view = create(chat);
    const { messages = view, events = view } = view;
    views[name] = { ...view, again: create, close: subscribe(messages, events) };
    this.views.set(chat, views);
  }

  /** The operations on one chat of a device. The test waits for the promise that one returns. */
  operations(device, topic) {
    const { cluster } = this;
    const { user } = device;
    const chat = device.client.chat(topic);
    const recent = chat.messages.get().slice(-8);
    const any = this.pick(recent);
    const own = this.pick(recent.filter((message) => message.sender === user));
    const path = `/messages/${encodeURIComponent(topic)}`;
    this.texts++;
    const text = `text ${this.texts};`;
    const mentions = USERS.filter(() => this.below(4) === 0);
    const restart = async () => {
      await device.reload();
      this.listen(device);
    };
    const send = async (content, options, to = chat) => {
      const properties = { kind: this.pick(['text', 'image']) };
      const { key } = await to.send(content, { mentions, properties, ...options });
      this.written.push({ key, topic, user, text: content, mayBeErased: !!options?.expiresIn });
    };
    // A change of a membership waits for a node that is down, and the schedule must not.
    const change = (options) => {
      this.changes.push(cluster.change(topic, user, options));
    };
    const erase = async (request, isCovered) => {
      await cluster.call('DELETE', request);
      for (const message of this.written.filter(isCovered)) message.mayBeErased = true;
    };
    return {
      send: () => send(text),
      burst: () => Promise.all(Array.from({ length: 30 }, (_, index) => send(`${text} ${index};`))),
      edit: async () => {
        if (own) await chat.edit(own.id, text, this.pick([undefined, { mentions }]));
      },
      delete: async () => {
        if (!own) return;
        this.removedIds.add(own.id);
        await chat.delete(own.id);
      },
      react: async () => {
        if (any) await chat.react(any.id, this.pick(['👍', '🎉']), this.below(3) > 0);
      },
      deleteReaction: async () => {
        const reaction = this.pick(
          (await cluster.history(topic)).filter((one) => propertyOf(one, 'reacts-to')),
        );
        if (reaction) await cluster.call('DELETE', `${path}/${reaction.id}`);
      },
      event: () => sendEvent(chat, 'vote', text, { target: this.pick([any?.id, undefined]) }),
      expiring: () => send(text, { expiresIn: 1 + this.below(4) }),
      large: () => send(text.padEnd(17_000), { expiresIn: this.pick([undefined, 3]) }),
      private: () => chat.setPrivate(this.pick([null, `private ${this.texts}`])),
      data: () => change({ data: this.pick([null, `data ${this.texts}`]) }),
      receipts: () => change({ receipts: false }),
      forbid: () => change({ publish: false }),
      select: () => this.openView(chat, 'selection', (one) => messagesWith(one, 'kind', 'image')),
      quote: () => {
        if (any) this.openView(chat, 'quote', (one) => quote(one, any.id));
      },
      hasty: async () => {
        await restart();
        const started = device.client.chat(topic);
        await send(text, {}, started);
        started.markRead();
        await device.client[this.pick(['pause', 'close'])]();
        await restart();
      },
      background: async () => {
        device.isRefusing = this.below(2) === 0;
        await send(text);
        await this.pauseWithoutTimers(device);
        device.isRefusing = false;
      },
      read: () => {
        if (any) chat.markRead(any.id);
      },
      mute: () => chat.mute(this.pick([null, 4e12 + this.texts, Date.now() + 2000])),
      open: () => {
        subscribe(chat.messages, chat.members, eventsOf(chat));
      },
      older: () => {
        chat.loadOlder().catch(() => {});
      },
      eraseMessage: async () => {
        if (!any) return;
        this.removedIds.add(any.id);
        await cluster.call('DELETE', `${path}/${any.id}`);
      },
      eraseTopic: () => erase(path, (message) => message.topic === topic),
      eraseUser: async () => {
        const request = `/users/${encodeURIComponent(user)}/data?messages=true`;
        await erase(request, (message) => message.user === user);
        await cluster.join(TOPICS, [user]);
      },
      rejoin: async () => {
        await cluster.leave(topic, user);
        await cluster.join(topic, [user]);
      },
      jump: async () => {
        const message = this.pick(await cluster.history(topic));
        const at = this.pick(['unread', message?.id ?? 'unread']);
        this.openView(chat, 'window', (one) => windowAt(one, at));
      },
      scroll: () => {
        const window = this.views.get(chat)?.[this.pick(['window', 'selection'])];
        if (!window) return;
        const load = this.pick([window.loadOlder, window.loadNewer]);
        load().catch(() => {});
      },
      clear: () => chat.clear(),
      reload: restart,
      kill: async () => {
        await send(text);
        await sleep(this.below(10));
        device.kill();
        await restart();
      },
      freeze: async () => {
        await send(text);
        device.freeze();
      },
      silence: () => device.silence(),
      pause: () => {
        device.client.pause();
      },
      cut: () => device.cut(),
      loseAck: () => {
        device.cutAt = hasMessageId;
        return send(text);
      },
      offline: () => device.offline(),
      online: () => {
        device.isOffline = false;
        device.client.reconnect();
      },
    };
  }

  /** A pause must end without a timer, unless its socket is dead. */
  async pauseWithoutTimers(device) {
    if ([...device.sockets].some((socket) => device.silenced.has(socket))) device.cut();
    device.tab.stopTimers();
    device.tab.run(() => device.client.pause());
    await eventually(() => assert.equal(device.client.status.get().state, 'paused'));
    device.tab.startTimers();
  }

  async step() {
    const device = this.pick(this.devices);
    if (device.tab.frozen) {
      if (this.below(2) === 0) device.wake();
      return;
    }
    const operations = this.operations(device, this.pick(TOPICS));
    const name = this.pick(WEIGHTED_NAMES);
    this.counts[name] = (this.counts[name] ?? 0) + 1;
    await operations[name]();
    await sleep(this.below(40));
  }

  async round() {
    const victim = this.pick(this.cluster.nodes);
    const killAt = this.below(STEPS / 2);
    for (let step = 0; step < STEPS; step++) {
      if (step === killAt) await this.cluster.kill(victim);
      if (step === killAt + STEPS / 4) this.cluster.run(victim);
      await this.step();
    }
    for (const device of this.devices) device.cutAt = undefined;
    await this.cluster.ready();
    await Promise.all(this.changes);
    await this.cluster.join(TOPICS, USERS, 'all', { publish: undefined, if: 'present' });
    await Promise.all(this.devices.map((device) => device.online()));
    await eventually(() => this.check());
    await this.compareWithNewClients();
    await this.cluster.join(TOPICS, USERS);
    await this.denyAndAllow();
  }

  /** A rule comes and goes while the devices stay connected, so only a notice can tell them. */
  async denyAndAllow() {
    const [action, topic, user] = [['publish', 'history'], TOPICS, USERS].map((all) =>
      this.pick(all),
    );
    const undo = await this.cluster.deny(action, topic, user);
    await eventually(() => {
      for (const { client } of this.devices.filter((device) => device.user === user)) {
        const { mayPublish, newest } = client.chats.get().find((row) => row.topic === topic);
        if (action === 'publish') assert.equal(mayPublish, false);
        else assert.deepEqual([newest, client.chat(topic).messages.get()], [undefined, []]);
      }
    });
    await undo();
    await eventually(() => this.check());
  }

  async compareWithNewClients() {
    const compare = async ({ user, client }) => {
      const fresh = await this.cluster.device(user);
      await fresh.online();
      await compareLists(client, fresh.client, user);
      for (const topic of TOPICS) {
        const chat = client.chat(topic);
        await compareChat(
          chat,
          fresh.client.chat(topic),
          this.views.get(chat) ?? {},
          `${user} in ${topic}`,
        );
      }
      await fresh.stop();
    };
    await Promise.all(this.devices.map(compare));
  }

  /**
   * One user's devices go to the background, and a further one replies from a notification. The
   * others must see that reply and its receipt, and then the user as offline.
   */
  async checkWhatOthersSee() {
    const user = this.pick(USERS);
    const topic = this.pick(TOPICS);
    const others = this.devices.filter((device) => device.user !== user);
    const chats = others.map(({ client }) => client.chat(topic));
    for (const chat of chats) subscribe(chat.messages, chat.members);
    const read = await (await chats[0].send('question')).published;
    for (const device of this.devices.filter((one) => one.user === user)) {
      await this.pauseWithoutTimers(device);
    }
    const hasty = await this.cluster.device(user);
    await hasty.client.chat(topic).send('answer');
    hasty.client.chat(topic).markRead(read);
    // The pause gets as long as it needs, however slow the machine is.
    const now = Date.now();
    const { mock: clock } = mock.method(Date, 'now', () => now);
    await this.pauseWithoutTimers(hasty);
    clock.restore();
    await eventually(() => {
      for (const { members, messages } of chats) {
        const member = members.get().find((one) => one.user === user);
        assert.deepEqual(
          [messages.get().at(-1).text, member.read, member.online],
          ['answer', read, false],
        );
      }
    });
  }

  async check() {
    const histories = new Map(
      await Promise.all(TOPICS.map(async (topic) => [topic, await this.cluster.history(topic)])),
    );
    assert.deepEqual(
      [...histories.values()].flat().filter((message) => message.expiry_s),
      [],
    );
    const unsent = this.devices.flatMap(({ client }) =>
      client.outbox.get().map((item) => ({ ...item, ...client.status.get(), error: item.error })),
    );
    const failed = new Set(unsent.map((item) => item.key));
    // A user who is no member for a moment is refused, and so is an edit of a message that is gone.
    assert.deepEqual(
      unsent.filter((item) => item.error?.code !== 'not_authorized'),
      [],
    );
    for (const device of this.devices) await this.checkDevice(device, histories);

    const stored = [...histories.values()].flat();
    for (const key of new Set([
      ...this.cluster.ids.keys(),
      ...this.written.map((message) => message.key),
    ])) {
      const kept = stored
        .filter((message) => propertyOf(message, 'magpie-key') === key)
        .map((message) => message.id);
      const ids = new Set([...(this.cluster.ids.get(key) ?? []), ...kept]);
      assert.ok(ids.size <= 1, `${key} was published as ${[...ids]}`);
      const message = this.written.find((one) => one.key === key);
      const isAccounted =
        !message ||
        kept.length === 1 ||
        failed.has(key) ||
        message.mayBeErased ||
        this.removedIds.has([...ids][0]);
      assert.ok(isAccounted, `${JSON.stringify(message)} is lost`);
    }
  }

  async checkDevice({ user, client, store }, histories) {
    const { chats } = await this.cluster.call(
      'GET',
      `/users/${encodeURIComponent(user)}/chats?count_max=99`,
    );
    assert.deepEqual(
      client.chats.get().map(({ newest, more, mentionedBy, ...row }) => ({
        ...row,
        senders: mentionedBy.length,
        id: newest?.id,
        text: newest?.text,
        more: more && row.unread < 99,
      })),
      chats.map((row) => ({
        topic: row.topic,
        id: row.newest?.id,
        text: histories.get(row.topic).find(({ id }) => id === (row.newest_edit ?? row.newest)?.id)
          ?.payload,
        unread: row.unread,
        mentions: row.mentions,
        senders: row.mentions,
        more: false,
        read: row.read,
        mutedUntil: row.muted_until_ms ?? undefined,
        mayPublish: row.publish,
        data: row.data,
        private: row.private,
      })),
      `the chat list of ${user}`,
    );
    for (const [topic, history] of histories) {
      const { cleared = '', joined } = chats.find((row) => row.topic === topic);
      const chat = client.chat(topic);
      const expected = expectedMessages(history).filter(({ id }) => id > cleared);
      const { window, selection } = this.views.get(chat) ?? {};
      const images = history
        .filter((one) => propertyOf(one, 'kind') === 'image')
        .map(({ id }) => id);
      this.checkWindow(window, expected);
      this.checkWindow(
        selection,
        expected.filter(({ id }) => images.includes(id)),
      );
      this.checkHeard(
        this.heard.get(chat) ?? [],
        expected.filter(({ id, sender }) => id > joined && sender !== user),
      );
      const shown = shownMessages(chat);
      assert.equal(chat.status.get().error, undefined);
      assert.ok(shown.length >= Math.min(expected.length, 1), `${user} sees nothing in ${topic}`);
      // A closed chat does not load reactions, and says where it may lack some.
      for (const message of chat.messages.isUsed ? [] : shown.filter((one) => one.moreReactions)) {
        const { reactions = [] } = expected.find(({ id }) => id === message.id) ?? {};
        assert.deepEqual(
          message.reactions.filter((one) => !reactions.includes(one)),
          [],
        );
        Object.assign(message, { reactions, moreReactions: false });
      }
      assert.deepEqual(
        shown,
        chat.status.get().hasOlder ? expected.slice(expected.length - shown.length) : expected,
        `${user} in ${topic}`,
      );
    }
    const existing = new Set(
      [...histories.values()].flat().map((message) => message.payload.trimEnd()),
    );
    const cached = JSON.stringify(
      [...(await store.load(''))].filter(([key]) => key.includes('/cache/')),
    );
    assert.deepEqual(
      (cached.match(/text \d+;( \d+;)?/g) ?? []).filter((text) => !existing.has(text)),
      [],
      `the store of ${user} has removed texts`,
    );
    const unsent = [...(await store.load(''))].filter(
      ([key, item]) => key.includes('/outbox') && !item.error,
    );
    assert.deepEqual(unsent, [], `the store of ${user} has stranded entries`);
  }

  checkWindow(window, expected) {
    if (!window) return;
    const shown = shownMessages(window);
    const { isReady, hasOlder, hasNewer, error } = window.status.get();
    assert.deepEqual([isReady, error], [true, undefined]);
    const isInside = ({ id }) =>
      (!hasOlder || id >= shown[0]?.id) && (!hasNewer || id <= shown.at(-1)?.id);
    assert.deepEqual(shown, expected.filter(isInside), 'a window');
  }

  /** From its first message on, a listener misses none, and gets them once and in order. */
  checkHeard(ids, expected) {
    assert.deepEqual(ids, [...new Set(ids)].sort());
    assert.deepEqual(
      expected.filter(({ id }) => id > ids[0] && !ids.includes(id)),
      [],
    );
  }
}

test(`seed ${SEED}: every device ends equal to a fresh read, and each message is published once`, async (context) => {
  const cluster = await Cluster.start(3);
  context.after(() => cluster.stop());
  await cluster.join(TOPICS, USERS);
  // Each kind of store has two tabs of one user. Ann also has a second device.
  const stores = Object.values(STORES).map((create) => create(cluster.home));
  const tabs = stores.flatMap((store, index) =>
    [0, 1].map(() => cluster.device(USERS[(index + SEED) % USERS.length], { store })),
  );
  const devices = await Promise.all([...tabs, cluster.device('ann')]);
  devices[SEED % devices.length].lacksFilters = true;
  const schedule = new Schedule(cluster, devices);
  for (let round = 0; round < ROUNDS; round++) await schedule.round();
  await schedule.checkWhatOthersSee();
  assert.deepEqual(cluster.violations, []);
  assert.ok(cluster.ids.size > schedule.written.length / 2, 'most messages have reached no device');
  context.diagnostic(`${schedule.written.length} messages; ${JSON.stringify(schedule.counts)}`);
});
