// The view of a timeline, and the filter of the chat list, against one node. SEED chooses the
// operations of the random schedule, but not their timing. ROUNDS makes it longer.

import assert from 'node:assert/strict';
import { test } from 'node:test';
import { connect } from '../../dist/index.js';
import { postsOf } from '../../dist/posts.js';
import { becomes, cluster, member, numbers, publish, rowOf, texts, useNode } from './node.js';
import { eventually } from './rig.js';
import { subscribe } from './views.js';

const SEED = Number(process.env.SEED ?? 1);
const ROUNDS = Number(process.env.ROUNDS ?? 3);
const STEPS = 12;
const SENDERS = ['zoe', '지민'];
/** How often each operation is picked, relative to the others. */
const WEIGHTS = {
  post: 10,
  burst: 3,
  react: 2,
  edit: 6,
  delete: 5,
  eraseMessage: 2,
  eraseTopic: 1,
  eraseUser: 1,
  follow: 4,
  unfollow: 2,
  clear: 2,
  deny: 3,
  older: 4,
  cut: 2,
  offline: 1,
  online: 3,
};
const WEIGHTED_NAMES = Object.entries(WEIGHTS).flatMap(([name, weight]) =>
  Array(weight).fill(name),
);

useNode(() => '[history]\nrequests_per_second = 0\n');

const keepHistory = (filter) =>
  cluster.call('PUT', `/history-rules/${encodeURIComponent(filter)}`, {
    for_s: 86_400,
    edit_within_s: 3600,
    announce_erasures: true,
  });
const requests = ({ packets }, topic) =>
  packets.filter((packet) => packet.topic === topic && packet.qos === 1).length;
const topics = (client) => client.chats.get().map(({ topic }) => topic);

function open(client, filter) {
  const view = postsOf(client, filter);
  return { ...view, close: subscribe(view.posts) };
}

/** What the view shows, from the broker's timeline alone. It shares no code with the library. */
async function expectedPosts(user, filter) {
  const query = `filter=${encodeURIComponent(filter)}&limit=1000`;
  const messages = [];
  for (let next = ''; next !== null;) {
    const before = next && `&before=${encodeURIComponent(next)}`;
    const page = await cluster.call('GET', `/users/${user}/timeline?${query}${before}`);
    messages.push(...page.messages);
    next = page.next;
  }
  const isQuiet = (one) => one.user_properties?.some(([name]) => name === 'magpie-quiet');
  return messages
    .filter((one) => !one.edits && !one.deletes && !isQuiet(one))
    .map(({ topic, id, payload }) => [
      topic,
      id,
      messages.find((one) => one.edits === id)?.payload ?? payload,
    ]);
}

class Schedule {
  state = SEED;
  /** The last one is followed only through a wildcard, so it is delivered but in no timeline. */
  topics = ['posts/a', 'posts/b', 'posts/c', 'posts/가족', 'posts/wild/1'];
  /** The posts that are still in history. */
  posts = [];
  texts = 0;

  constructor(device) {
    Object.assign(this, { device, view: open(device.client, 'posts/#') });
  }

  below(bound) {
    this.state = (Math.imul(this.state, 1664525) + 1013904223) >>> 0;
    return Math.floor((this.state / 2 ** 32) * bound);
  }

  pick(items) {
    return items[this.below(items.length)];
  }

  async add(count) {
    const messages = numbers(count).map(() => ({
      topic: this.pick(this.topics),
      sender: this.pick(SENDERS),
      payload: `post ${this.texts++}`,
      key: `key ${this.texts}`,
    }));
    const { results } = await cluster.call('POST', '/publish', { messages });
    this.posts.push(...messages.map((message, at) => ({ ...message, id: results[at].id })));
  }

  async step() {
    const { device, view } = this;
    const topic = this.pick(this.topics.slice(0, -1));
    if (this.posts.length === 0) await this.add(1);
    // Half of the changes concern a recent post, and the others may concern one that is not loaded.
    const post = this.pick(this.below(2) ? this.posts : this.posts.slice(-10));
    const amend = (payload, fields) =>
      publish(post.topic, [payload], { sender: post.sender, ...fields });
    const remove = (isGone, done) => {
      this.posts = this.posts.filter((one) => !isGone(one));
      return done;
    };
    const erase = (path) => cluster.call('DELETE', path);
    const operations = {
      post: () => this.add(1),
      burst: () => this.add(60),
      react: () => amend('👍', { user_properties: { 'magpie-quiet': '1', 'reacts-to': post.id } }),
      edit: () => amend(`edit ${this.texts++}`, { edits: post.id }),
      delete: () => remove((one) => one === post, amend('', { deletes: post.id })),
      eraseMessage: () =>
        remove(
          (one) => one === post,
          erase(`/messages/${encodeURIComponent(post.topic)}/${post.id}`),
        ),
      eraseTopic: () =>
        remove((one) => one.topic === topic, erase(`/messages/${encodeURIComponent(topic)}`)),
      eraseUser: () =>
        remove(
          (one) => one.sender === post.sender,
          erase(`/users/${encodeURIComponent(post.sender)}/data?messages=true`),
        ),
      follow: () => cluster.join(topic, ['ann'], this.pick(['all', 'all', 'joined', 'none'])),
      unfollow: () => cluster.leave(topic, 'ann'),
      clear: async () => {
        if (!(await rowOf('ann', post.topic))) return;
        const path = `/users/ann/chats/${encodeURIComponent(post.topic)}`;
        await cluster.call('PUT', path, { clear: post.id });
      },
      deny: async () => {
        const action = this.pick(['subscribe', 'history']);
        await this.allow?.();
        this.allow = this.allow ? undefined : await cluster.deny(action, topic, 'ann');
      },
      older: () => view.loadOlder().catch((error) => assert.equal(error.code, 'offline')),
      cut: () => device.cut(),
      offline: () => device.offline(),
      online: () => device.online(),
    };
    await operations[this.pick(WEIGHTED_NAMES)]();
  }

  async compareWithBroker(label) {
    const { view } = this;
    await this.device.online();
    await eventually(async () => {
      const expected = await expectedPosts('ann', 'posts/#');
      const shown = view.posts.get().map(({ topic, id, text }) => [topic, id, text]);
      const count = view.status.get().hasOlder ? Math.max(shown.length, 50) : 1000;
      assert.deepEqual(shown, expected.slice(0, count), label);
    }, 30);
  }

  async compareWithFresh(other, label) {
    const { view } = this;
    await this.compareWithBroker(label);
    const fresh = open(other.client, 'posts/#');
    await eventually(async () => {
      const shown = view.posts.get();
      if (fresh.posts.get().length <= shown.length) await fresh.loadOlder();
      assert.deepEqual(shown, fresh.posts.get().slice(0, shown.length), label);
    }, 30);
    fresh.close();
  }
}

test(`a view of posts equals a fresh one after random operations (seed ${SEED})`, async () => {
  await keepHistory('posts/#');
  await cluster.join(['posts/a', 'posts/b', 'posts/c', 'posts/wild/+'], ['ann']);
  const [device] = await member('ann', 'chat/ann', { filter: 'chat/#' });
  const [other] = await member('ann');
  const schedule = new Schedule(device);
  await schedule.add(150);
  for (let round = 1; round <= ROUNDS; round++) {
    for (let step = 1; step <= STEPS; step++) {
      await schedule.step();
      // A later follow or reconnect reads everything again, and would hide a mistake.
      if (!device.isOffline) await schedule.compareWithBroker(`round ${round}, step ${step}`);
    }
    await schedule.compareWithFresh(other, `round ${round}`);
  }
  assert.deepEqual(topics(device.client), ['chat/ann']);
});

test('a view opens with one request, continues without any, and empties at a logout', async () => {
  await keepHistory('news/#');
  await cluster.join('news/1', ['ben']);
  await publish('news/1', numbers(120));
  const [device] = await member('ben', 'chat/ben', { filter: 'chat/+' });
  const view = open(device.client, 'news/#');
  await becomes(() => texts(view.posts), numbers(120).slice(70).reverse());
  await publish('news/1', ['brief'], { expiry_s: 1 });
  await publish('chat/ben', ['private']);
  await publish('news/1', ['live']);
  await becomes(() => texts(view.posts).slice(0, 2), ['live', '119']);
  assert.deepEqual([requests(device, '$timeline/'), requests(device, '$chats/')], [1, 1]);

  await view.loadOlder();
  await view.loadOlder();
  assert.deepEqual([view.posts.get().length, view.status.get().hasOlder], [121, false]);
  await device.offline();
  await assert.rejects(view.loadOlder(), { code: 'offline' });
  assert.equal(view.posts.get().length, 121);
  await device.store.clear();
  await becomes(view.posts.get, []);
});

test('a view follows the memberships, clearing and the permissions', async () => {
  await keepHistory('tags/#');
  const { results } = await publish('tags/1', ['first', 'second']);
  const [device] = await member('eve', 'chat/eve', { filter: 'chat/#' });
  const view = open(device.client, 'tags/+');
  const shows = (expected) => becomes(() => texts(view.posts), expected);
  await becomes(() => view.status.get().isReady, true);
  await cluster.join('tags/1', ['eve']);
  await shows(['second', 'first']);
  await cluster.call('PUT', '/users/eve/chats/tags%2F1', { clear: results[0].id });
  await shows(['second']);
  for (const action of ['subscribe', 'history']) {
    const allow = await cluster.deny(action, 'tags/1', 'eve');
    await shows([]);
    await allow();
    await shows(['second']);
  }
  await cluster.leave('tags/1', 'eve');
  await shows([]);
});

test(
  'a view keeps its newest 1,000 posts',
  { skip: ROUNDS <= 3 && 'it needs more ROUNDS' },
  async () => {
    await keepHistory('busy/#');
    const [device] = await member('cem', 'busy/1', { filter: 'chat/#' });
    const view = open(device.client, 'busy/+');
    await becomes(() => view.status.get().isReady, true);
    const all = numbers(2500);
    for (let at = 0; at < all.length; at += 500) await publish('busy/1', all.slice(at, at + 500));
    await eventually(() => assert.deepEqual(texts(view.posts), all.slice(-1000).reverse()));
    assert.equal(view.status.get().hasOlder, false);
    const pages = device.packets.filter(({ payload }) => /"without_quiet"/.test(payload));
    assert.ok(pages.length > 1, 'the view has not started over');
  },
);

test('the filter selects the chats of the list, and the others can be changed', async () => {
  await cluster.join('other/1', ['dan'], 'none');
  const [device] = await member('dan');
  assert.deepEqual(topics(device.client).sort(), ['chat/dan', 'other/1']);
  device.options.filter = 'chat/#';
  await device.reload();
  await becomes(() => topics(device.client), ['chat/dan']);
  for (const topic of ['chat/dan', 'other/1']) {
    const path = `/users/dan/chats/${encodeURIComponent(topic)}`;
    await cluster.call('PUT', path, { private: '{"a":1}' });
    device.client.chat(topic).setPrivateField('b', 2);
    await becomes(async () => (await rowOf('dan', topic)).private, '{"a":1,"b":2}');
  }
  const { published } = await device.client.chat('other/1').send('hello');
  assert.match(await published, /^\w{20}$/);
  await becomes(device.client.outbox.get, []);

  for (const filter of ['', 'chat/#/x', 'chat+', '$chats/', 7]) {
    const options = { ...device.options, urls: ['mqtt://127.0.0.1:1'], filter };
    await assert.rejects(connect(options), { code: 'bad_request', message: /^filter/ });
    assert.throws(() => postsOf(device.client, filter), { code: 'bad_request' });
  }
});
