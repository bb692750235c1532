// As much of MQTT 5.0 as a test client needs, over WebSocket: packets to bytes, bytes to packets, and one connection.

const [CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, SUBACK, UNSUBSCRIBE, UNSUBACK, PINGREQ, DISCONNECT] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 14];
/** In a tab that nobody looks at, time passes in steps of a minute. */
const KEEP_ALIVE_S = 180;
const ANSWER_WITHIN_MS = 10_000;
/** So that a subscription to everything on a busy cluster does not drown the page. */
const AT_ONCE = 100;
/** How long the value of each property is; 0: text or bytes with their length before them. Others come from clients only. */
const PROPERTIES = {
  0x01: 1, 0x02: 4, 0x03: 0, 0x08: 0, 0x09: 0, 0x11: 4, 0x12: 0, 0x13: 2, 0x15: 0, 0x16: 0, 0x1a: 0, 0x1c: 0, 0x1f: 0, 0x21: 2, 0x22: 2, 0x24: 1, 0x25: 1, 0x27: 4, 0x28: 1, 0x29: 1, 0x2a: 1,
};
const [SUBSCRIPTION_ID, SERVER_KEEP_ALIVE, REASON_STRING, RECEIVE_MAXIMUM, USER_PROPERTY] = [0x0b, 0x13, 0x1f, 0x21, 0x26];
export const REASONS = {
  0x80: 'unspecified error', 0x82: 'protocol error', 0x83: 'implementation specific error', 0x84: 'unsupported protocol version', 0x85: 'client id not valid',
  0x86: 'bad user name or password', 0x87: 'not authorized', 0x88: 'server unavailable', 0x89: 'server busy', 0x8a: 'banned', 0x8b: 'server shutting down',
  0x8c: 'bad authentication method', 0x8d: 'keep alive timeout', 0x8e: 'session taken over', 0x8f: 'topic filter invalid',
  0x90: 'topic name invalid', 0x95: 'packet too large', 0x97: 'quota exceeded', 0x98: 'administrative action', 0x99: 'payload format invalid', 0x9a: 'retained messages are not supported',
  0x9e: 'shared subscriptions are not supported', 0x9f: 'connection rate exceeded',
  0x10: 'no matching subscribers', 0x81: 'malformed packet', 0x93: 'receive maximum exceeded', 0x94: 'topic alias invalid', 0xa0: 'maximum connect time',
};

export class Client {
  #socket;
  #bytes = new Uint8Array(0);
  /** What is under way, by packet id. */
  #waiting = new Map();
  /** QoS 2 messages whose PUBREL has not come. */
  #received = new Set();
  #lastId = 0;
  #pinging;
  #connected;

  /** `onMessage({ topic, payload, qos, retain })`; `onClose(why)` comes once, also if the connection never stood. */
  constructor(url, { id, user, password, onMessage, onClose }) {
    this.onMessage = onMessage;
    this.ready = new Promise((resolve, reject) => {
      this.#connected = { resolve, reject };
    });
    let why = null;
    this.end = (reason) => {
      if (why !== null) return;
      why = reason;
      clearInterval(this.#pinging);
      clearTimeout(late);
      this.#socket.close();
      const error = new Error(reason);
      this.#connected.reject(error);
      for (const { reject } of this.#waiting.values()) reject(error);
      this.#waiting.clear();
      onClose(reason);
    };
    this.#socket = new WebSocket(url, 'mqtt');
    this.#socket.binaryType = 'arraybuffer';
    this.#socket.onopen = () => this.#send(CONNECT, 0, connect(id, user, password));
    this.#socket.onclose = () => this.end('The connection was closed, or could not be opened.');
    this.#socket.onmessage = ({ data }) => {
      try {
        this.#read(new Uint8Array(data));
      } catch (error) {
        this.end(`The node sent a malformed packet: ${error.message}`);
      }
    };
    const late = setTimeout(() => this.end('The node did not answer in time.'), ANSWER_WITHIN_MS);
    this.ready.then(() => clearTimeout(late), () => {});
  }

  async subscribe(filter, qos) {
    const [code] = await this.#ask(SUBSCRIBE, 2, [0, ...text(filter), qos]);
    if (code >= 0x80) throw new Error(reason(code));
    return code;
  }

  async unsubscribe(filter) {
    const [code] = await this.#ask(UNSUBSCRIBE, 2, [0, ...text(filter)]);
    if (code >= 0x80) throw new Error(reason(code));
  }

  /** Resolves when the message is acknowledged; one of QoS 0 is not. */
  async publish(topic, payload, qos, retain) {
    const flags = qos << 1 | Number(retain);
    const head = text(topic);
    if (qos === 0) return this.#send(PUBLISH, flags, join(head, [0], payload));
    const code = await this.#ask(PUBLISH, flags, join([0], payload), head);
    if (code >= 0x80) throw new Error(reason(code));
    return undefined;
  }

  close() {
    if (this.#socket.readyState === WebSocket.OPEN) this.#send(DISCONNECT, 0, []);
    this.end('Disconnected.');
  }

  /** Sends a packet with an id, and waits for what comes back with the same. */
  #ask(kind, flags, rest, before = []) {
    do this.#lastId = this.#lastId % 0xffff + 1; while (this.#waiting.has(this.#lastId));
    const id = this.#lastId;
    return new Promise((resolve, reject) => {
      this.#waiting.set(id, { resolve, reject });
      this.#send(kind, flags, join(before, short(id), rest));
    });
  }

  #answer(id, answer) {
    this.#waiting.get(id)?.resolve(answer);
    this.#waiting.delete(id);
  }

  #send(kind, flags, rest) {
    if (this.#socket.readyState === WebSocket.OPEN) this.#socket.send(join([kind << 4 | flags], length(rest.length), rest));
  }

  #read(more) {
    this.#bytes = join(this.#bytes, more);
    for (;;) {
      const reader = new Reader(this.#bytes);
      const end = reader.packetEnd();
      if (end === null) return;
      const packet = new Reader(this.#bytes.subarray(reader.at, end));
      const first = this.#bytes[0];
      this.#bytes = this.#bytes.subarray(end);
      this.#take(first >> 4, first & 15, packet);
    }
  }

  #take(kind, flags, packet) {
    switch (kind) {
      case CONNACK: {
        packet.byte();
        const code = packet.byte();
        const properties = packet.properties();
        if (code >= 0x80) return this.end(`Refused: ${reason(code, properties)}.`);
        const seconds = properties[SERVER_KEEP_ALIVE] ?? KEEP_ALIVE_S;
        if (seconds) this.#pinging = setInterval(() => this.#send(PINGREQ, 0, []), seconds * 500);
        return this.#connected.resolve();
      }
      case PUBLISH: return this.#takeMessage(flags, packet);
      case PUBREL: {
        const id = packet.short();
        this.#received.delete(id);
        return this.#send(PUBCOMP, 0, short(id));
      }
      case PUBREC: {
        const [id, code] = [packet.short(), packet.left ? packet.byte() : 0];
        return code >= 0x80 ? this.#answer(id, code) : this.#send(PUBREL, 2, short(id));
      }
      case PUBACK:
      case PUBCOMP: return this.#answer(packet.short(), packet.left ? packet.byte() : 0);
      case SUBACK:
      case UNSUBACK: {
        const id = packet.short();
        packet.properties();
        return this.#answer(id, packet.rest());
      }
      case DISCONNECT: {
        const code = packet.left ? packet.byte() : 0;
        return this.end(`The node closed the connection: ${reason(code, packet.left ? packet.properties() : {})}.`);
      }
      default: return undefined;
    }
  }

  #takeMessage(flags, packet) {
    const qos = flags >> 1 & 3;
    const topic = packet.text();
    const id = qos ? packet.short() : null;
    packet.properties();
    // A QoS 2 message that is sent again is the same one.
    if (!this.#received.has(id)) this.onMessage({ topic, payload: packet.rest(), qos, retain: Boolean(flags & 1) });
    if (qos === 2) this.#received.add(id);
    if (qos) this.#send(qos === 1 ? PUBACK : PUBREC, 0, short(id));
  }
}

/** Reads a packet from its beginning to its end; past that it throws. */
class Reader {
  at = 0;

  constructor(bytes) {
    this.bytes = bytes;
  }

  get left() {
    return this.bytes.length - this.at;
  }

  take(size) {
    if (size > this.left) throw new Error('the packet is truncated');
    this.at += size;
    return this.bytes.subarray(this.at - size, this.at);
  }

  byte() {
    return this.take(1)[0];
  }

  short() {
    return this.number(2);
  }

  number(size) {
    return this.take(size).reduce((value, byte) => value * 256 + byte, 0);
  }

  text() {
    return new TextDecoder().decode(this.take(this.short()));
  }

  rest() {
    return this.take(this.left).slice();
  }

  /** A length of one to four bytes. */
  length() {
    for (let value = 0, shift = 0; shift < 28; shift += 7) {
      const byte = this.byte();
      value |= (byte & 127) << shift;
      if (byte < 128) return value;
    }
    throw new Error('a length has more than four bytes');
  }

  /** Where the first packet ends, with this reader behind its length; `null` while it is not all there. */
  packetEnd() {
    const head = this.bytes.subarray(1, 5);
    const isLengthThere = head.length === 4 || head.some((byte) => byte < 128);
    if (!isLengthThere) return null;
    this.at = 1;
    const size = this.length();
    return size <= this.left ? this.at + size : null;
  }

  /** Numbers and texts by their identifier. */
  properties() {
    const inside = new Reader(this.take(this.length()));
    const found = {};
    while (inside.left) {
      const property = inside.byte();
      if (property === SUBSCRIPTION_ID) found[property] = inside.length();
      else if (property === USER_PROPERTY) found[property] = [inside.text(), inside.text()];
      else if (PROPERTIES[property] === undefined) throw new Error(`unknown property ${property}`);
      else found[property] = PROPERTIES[property] ? inside.number(PROPERTIES[property]) : inside.text();
    }
    return found;
  }
}

function connect(id, user, password) {
  const flags = 2 | (user ? 0x80 : 0) | (password ? 0x40 : 0);
  const properties = [RECEIVE_MAXIMUM, ...short(AT_ONCE)];
  return join(text('MQTT'), [5, flags], short(KEEP_ALIVE_S), [properties.length], properties, text(id), user ? text(user) : [], password ? text(password) : []);
}

function reason(code, properties = {}) {
  return properties[REASON_STRING] ?? REASONS[code] ?? `reason 0x${code.toString(16)}`;
}

function short(value) {
  return [value >> 8, value & 255];
}

function text(value) {
  const bytes = new TextEncoder().encode(value);
  if (bytes.length > 0xffff) throw new Error('A string can be at most 65,535 bytes long.');
  return [...short(bytes.length), ...bytes];
}

function length(value) {
  const bytes = [];
  do {
    bytes.push(value % 128 | (value > 127 ? 128 : 0));
    value = Math.floor(value / 128);
  } while (value);
  return bytes;
}

function join(...parts) {
  const all = new Uint8Array(parts.reduce((size, part) => size + part.length, 0));
  let at = 0;
  for (const part of parts) {
    all.set(part, at);
    at += part.length;
  }
  return all;
}
