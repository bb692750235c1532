// One node that the tests of a file share, and their helpers.

import assert from 'node:assert/strict';
import { after, before } from 'node:test';
import { Cluster, eventually } from './rig.js';

export let cluster;

export function useNode(settings = () => '') {
  before(async () => {
    cluster = await Cluster.start(1, await settings());
  });
  after(async () => {
    await cluster?.stop();
    assert.deepEqual(cluster.violations, []);
  });
}

/** A new user who is online, and a member of the chat that is returned. */
export async function member(user, topic = `chat/${user}`, options = {}) {
  await cluster.join(topic, [user]);
  const device = await cluster.device(user, options);
  await device.online();
  return [device, device.client.chat(topic)];
}

export const publish = (topic, payloads, fields) =>
  cluster.call('POST', '/publish', {
    messages: payloads.map((payload) => ({ topic, payload, sender: 'zoe', ...fields })),
  });
export const texts = (state) => state.get().map((message) => message.text);
export const becomes = (read, expected) =>
  eventually(async () => assert.deepEqual(await read(), expected), 20);
export const numbers = (count) => Array.from({ length: count }, (_, index) => String(index));
export const payloads = async (topic) =>
  (await cluster.history(topic)).map((message) => message.payload);
export const rowOf = async (user, topic = `chat/${user}`) =>
  (await cluster.call('GET', `/users/${user}/chats`)).chats.find((row) => row.topic === topic);
