// A cluster of real processes, and devices whose connections pass through a proxy that can cut
// them. The proxy checks all traffic against the schemas.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { createHmac, randomBytes, randomInt } from 'node:crypto';
import { once } from 'node:events';
import { existsSync, mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import net from 'node:net';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { fileURLToPath } from 'node:url';
import Ajv from 'ajv/dist/2020.js';
import mqttPacket from 'mqtt-packet';
import { connect, memoryStore } from '../../dist/index.js';
import { Tab } from './tab.js';

export const MAGPIE =
  process.env.MAGPIE ?? fileURLToPath(new URL('../../../../target/debug/magpie', import.meta.url));
const V5 = { protocolVersion: 5 };
const SCHEMAS = JSON.parse(
  readFileSync(new URL('../../schemas/chat.schema.json', import.meta.url)),
);
const ajv = new Ajv({ allowUnionTypes: true }).addSchema(SCHEMAS, 'chat');

/** True for the PUBACK of a message, and for its delivery. */
export const hasMessageId = (packet) =>
  packet.properties?.userProperties?.['magpie-id'] !== undefined;

/** Repeats the check until it does not throw. */
export async function eventually(check, seconds = 60) {
  const deadline = performance.now() + seconds * 1000;
  while (true) {
    try {
      return await check();
    } catch (error) {
      if (performance.now() > deadline) throw error;
    }
    await sleep(50);
  }
}

/** Below the ports of outgoing connections, so that a killed node gets its own back. */
async function freePorts(count) {
  const [first, last] = (process.env.OUTER_PORTS ?? '10000-20000').split('-').map(Number);
  const ports = [];
  for (let port = randomInt(first, last - 100); ports.length < count; port++) {
    const server = net.createServer().listen(port, '127.0.0.1');
    if (await once(server, 'listening').catch(() => false)) ports.push(port);
    await new Promise((resolve) => server.close(resolve));
  }
  return ports;
}

export class Cluster {
  home = mkdtempSync(join(tmpdir(), 'magpie-chat-'));
  secret = randomBytes(32).toString('hex');
  devices = [];
  /** The traffic that contradicts the schemas. */
  violations = [];
  /** For each idempotency key, the ids with which devices have received it. */
  ids = new Map();

  /** `prepare` adds the rules. */
  static async start(count, settings = '', prepare = (cluster) => cluster.addRules()) {
    assert.ok(existsSync(MAGPIE), `${MAGPIE} does not exist: run cargo build, or set MAGPIE`);
    const cluster = new Cluster();
    const { home } = cluster;
    writeFileSync(join(home, 'token.key'), cluster.secret);
    const common =
      '[auth]\njwt_secret_file = "token.key"\n[cluster]\nchats = true\nchat_presence = true\npause_max = "1s"\n';
    writeFileSync(join(home, 'magpie.toml'), common + settings);
    const ports = await freePorts(3 * count);
    cluster.nodes = Array.from({ length: count }, (_, index) => ({
      name: `node${index + 1}`,
      mqtt: ports.pop(),
      http: ports.pop(),
      peer: ports.pop(),
    }));
    try {
      cluster.nodes.forEach((node) => cluster.run(node));
      await cluster.ready();
      await prepare(cluster);
    } catch (error) {
      await cluster.stop();
      throw error;
    }
    return cluster;
  }

  async addRules() {
    await this.call('POST', '/acl', {
      effect: 'allow',
      action: 'subscribe',
      who: 'everybody',
      pattern: 'user/%u',
    });
    await this.call('PUT', '/history-rules/chat%2F%2B', {
      for_s: 86_400,
      edit_within_s: 3600,
      announce_erasures: true,
    });
  }

  run(node) {
    const local = (port) => `127.0.0.1:${port}`;
    const flags = {
      config: 'magpie.toml',
      'data-dir': node.name,
      'node-name': node.name,
      'mqtt-listen': local(node.mqtt),
      'http-listen': local(node.http),
      'cluster-listen': local(node.peer),
      seeds: this.nodes.map(({ peer }) => local(peer)).join(),
      'cluster-secret-file': 'token.key',
      partitions: 3,
    };
    const log = openSync(join(this.home, `${node.name}.log`), 'a');
    node.process = spawn(
      MAGPIE,
      ['start', ...Object.entries(flags).map(([name, value]) => `--${name}=${value}`)],
      { cwd: this.home, stdio: ['ignore', log, log] },
    );
    node.exited = once(node.process, 'exit');
  }

  async kill(node) {
    node.process.kill('SIGKILL');
    await node.exited;
  }

  ready() {
    const isReady = async ({ name, http }) => {
      const response = await fetch(`http://127.0.0.1:${http}/readyz`).catch(() => {});
      if (!response?.ok) {
        assert.fail(
          `${name} is not ready:\n${readFileSync(join(this.home, `${name}.log`), 'utf8').slice(-2000)}`,
        );
      }
    };
    return eventually(() => Promise.all(this.nodes.map(isReady)));
  }

  async stop() {
    await Promise.all(this.devices.map((device) => device.stop()));
    await Promise.all(this.nodes.map((node) => node.process && this.kill(node)));
    if (process.env.KEEP_DATA) console.log(`data and logs kept in ${this.home}`);
    else rmSync(this.home, { recursive: true });
  }

  /** Repeats a request to the HTTP API until a node decides it. */
  async call(method, path, body) {
    const [status, text] = await eventually(async () => {
      const options = {
        method,
        headers: { 'Content-Type': 'application/json' },
        body: JSON.stringify(body),
      };
      const response = await fetch(
        `http://127.0.0.1:${this.nodes[randomInt(this.nodes.length)].http}/api/v1${path}`,
        options,
      );
      assert.ok(response.status < 500, `${method} ${path}: ${response.status}`);
      return [response.status, await response.text()];
    });
    assert.ok(status < 300, `${method} ${path}: ${text}`);
    return text && JSON.parse(text);
  }

  join(topics, users, history = 'all', options = {}) {
    const add = [topics]
      .flat()
      .flatMap((filter) =>
        users.map((user) => ({ user, filter, history, publish: true, receipts: true, ...options })),
      );
    return this.call('POST', '/memberships', { add });
  }

  /** Changes only the given options of a membership. */
  change(filter, user, options) {
    return this.call('POST', '/memberships', {
      add: [{ user, filter, if: 'present', ...options }],
    });
  }

  /** Adds a deny rule, and returns the function that removes it. */
  async deny(action, pattern, user) {
    const rule = { effect: 'deny', action, who: `user:${user}`, pattern };
    const { id } = await this.call('POST', '/acl', rule);
    return () => this.call('DELETE', `/acl/${id}`);
  }

  leave(filter, user) {
    return this.call('POST', '/memberships', { remove: [{ user, filter }] });
  }

  /** Oldest first. */
  async history(topic) {
    const messages = [];
    for (let before = ''; before !== null;) {
      const page = await this.call(
        'GET',
        `/messages/${encodeURIComponent(topic)}?limit=1000${before && `&before=${before}`}`,
      );
      messages.push(...page.messages);
      before = page.next;
    }
    return messages.reverse();
  }

  token(user, seconds = 3600) {
    const encode = (part) => Buffer.from(JSON.stringify(part)).toString('base64url');
    const iat = Math.floor(Date.now() / 1000);
    const signed = `${encode({ alg: 'HS256' })}.${encode({ sub: user, iat, exp: iat + seconds })}`;
    return `${signed}.${createHmac('sha256', this.secret).update(signed).digest('base64url')}`;
  }

  /** Resolves when the device's client has started, which is before it is online. */
  async device(user, options = {}) {
    const device = new Device(this, {
      user,
      store: memoryStore(),
      getToken: () => this.token(user),
      ...options,
    });
    this.devices.push(device);
    await device.start();
    return device;
  }
}

class Device {
  sockets = new Set();
  /** The sockets that lose all bytes, and stay open. */
  silenced = new WeakSet();
  /** The packets of both directions. */
  packets = [];
  isOffline = false;
  /** Cuts the connection in place of the first packet from the broker that it accepts. */
  cutAt = undefined;
  /** Whether the proxy answers each message with a temporary refusal. */
  isRefusing = false;
  /** Whether it refuses the filters of pages, like a broker without data format 8. */
  lacksFilters = false;

  constructor(cluster, options) {
    Object.assign(this, { cluster, options, user: options.user, store: options.store });
  }

  get bytes() {
    return this.packets.reduce((sum, packet) => sum + packet.length + 2, 0);
  }

  async start() {
    this.servers = this.cluster.nodes.map((node) =>
      net.createServer((socket) => this.forward(socket, node)).listen(0, '127.0.0.1'),
    );
    await Promise.all(this.servers.map((server) => once(server, 'listening')));
    await this.reload();
  }

  async reload() {
    this.wake();
    this.tab?.startTimers();
    await this.client?.close();
    const { connect: open = connect, ...options } = this.options;
    const urls = this.servers.map((server) => `mqtt://127.0.0.1:${server.address().port}`);
    this.tab = new Tab(this.store);
    this.client = await this.tab.run(() => open({ urls, ...options, store: this.tab.store }));
  }

  /** Ends the client without its cooperation. */
  kill() {
    this.tab.kill();
    this.tab.startTimers();
    this.cut();
    this.client = undefined;
  }

  freeze() {
    this.tab.freeze();
    for (const socket of this.sockets) socket.pause();
  }

  wake() {
    this.tab?.wake();
    for (const socket of this.sockets) socket.resume();
  }

  /** Goes offline in place of the next packet with a message id, such as a PUBACK. */
  goOfflineAtMessageId() {
    this.cutAt = (packet) => {
      this.isOffline = hasMessageId(packet);
      return this.isOffline;
    };
  }

  silence() {
    for (const socket of this.sockets) this.silenced.add(socket);
  }

  online() {
    this.isOffline = false;
    this.isRefusing = false;
    this.wake();
    this.tab.startTimers();
    return eventually(() => {
      this.client.reconnect();
      const { state, error } = this.client.status.get();
      assert.equal(state, 'online', error?.message);
    });
  }

  async offline() {
    this.isOffline = true;
    this.cut();
    await eventually(() => assert.notEqual(this.client.status.get().state, 'online'));
  }

  cut() {
    for (const socket of this.sockets) socket.destroy();
  }

  async stop() {
    this.wake();
    this.tab.startTimers();
    await this.client?.close();
    this.cut();
    this.servers.forEach((server) => server.close());
  }

  forward(socket, node) {
    if (this.isOffline) return socket.destroy();
    const upstream = net.connect(node.mqtt, '127.0.0.1');
    const requests = new Map();
    for (const [from, to] of [
      [socket, upstream],
      [upstream, socket],
    ]) {
      this.sockets.add(from.setNoDelay());
      let unsent = Buffer.alloc(0);
      const parser = mqttPacket.parser(V5).on('packet', (packet) => {
        const { cmd, topic, messageId, length } = packet;
        const headerBytes =
          2 + [2 ** 7, 2 ** 14, 2 ** 21].filter((bound) => length >= bound).length;
        const bytes = unsent.subarray(0, headerBytes + length);
        unsent = unsent.subarray(bytes.length);
        this.packets.push(packet);
        if (cmd === 'publish') this.inspect(packet, requests, from === socket);
        if (from === upstream && this.cutAt?.(packet)) {
          this.cutAt = undefined;
          this.cut();
        } else if (from === socket && this.isRefusing && topic?.startsWith('chat/')) {
          socket.write(mqttPacket.generate({ cmd: 'puback', messageId, reasonCode: 0x83 }, V5));
        } else if (
          from === socket &&
          this.lacksFilters &&
          /"(without_quiet|without_superseded|property)":/.test(packet.payload)
        ) {
          const { request_id } = JSON.parse(packet.payload);
          const payload = JSON.stringify({ request_id, error: 'no filters', code: 'not_enabled' });
          socket.write(mqttPacket.generate({ cmd: 'puback', messageId }, V5));
          socket.write(mqttPacket.generate({ cmd: 'publish', topic, payload }, V5));
        } else if (!to.destroyed) {
          to.write(bytes);
        }
      });
      from.on('data', (bytes) => {
        if (this.silenced.has(from)) return;
        unsent = Buffer.concat([unsent, bytes]);
        parser.parse(bytes);
      });
      from.on('error', () => {});
      from.on('close', () => {
        this.sockets.delete(from);
        if (!this.silenced.has(from)) to.end();
      });
    }
  }

  inspect({ topic, payload, properties }, requests, isFromDevice) {
    const note = (key, id) => {
      if (key && id) this.cluster.ids.set(key, new Set(this.cluster.ids.get(key)).add(id));
    };
    if (!topic.startsWith('$')) {
      const userProperties = properties?.userProperties ?? {};
      note(userProperties['magpie-key'], userProperties['magpie-id']);
      return;
    }
    const body = JSON.parse(payload);
    for (const { id, user_properties } of body.messages ?? []) {
      note(Object.fromEntries(user_properties ?? [])['magpie-key'], id);
    }
    if (isFromDevice) requests.set(body.request_id, schemasOf(topic, body));
    let name;
    if (body.event) name = 'notice';
    else if (body.error) name = 'error';
    else name = requests.get(body.request_id ?? undefined)[isFromDevice ? 0 : 1];
    if (!ajv.validate(`chat#/$defs/${name}`, body)) {
      this.cluster.violations.push(`${name}: ${ajv.errorsText()}: ${payload.subarray(0, 500)}`);
    }
  }
}

/** The schemas of a request and of its answer. */
function schemasOf(topic, request) {
  if (topic.startsWith('$history/')) return ['pageRequest', 'page'];
  if (topic === '$timeline/') return ['timelineRequest', 'timeline'];
  if (topic === '$chats/') return ['listRequest', 'list'];
  if ('watch' in request) return ['watchRequest', request.watch ? 'members' : 'done'];
  return request.typing ? ['typingRequest', 'done'] : ['markRequest', 'marks'];
}
