// A member of a group chat, the same for Node and for the browser.
import mqtt from 'mqtt';

const GROUP = 'chat/g/42';
const WEEK_S = 7 * 24 * 3600;
const FINAL = new Map([
  [0x86, 'wrong user name or password'],
  [0x87, 'not allowed'],
  [0x8a, 'banned'],
  [0x8e, 'this chat is open elsewhere'],
]);

// `show` gets each message once, `stopped` the reason when it makes no sense to connect again.
export function join(url, name, show, stopped) {
  const pause = () => 500 + Math.random() * 1500;
  const client = mqtt.connect(url, {
    protocolVersion: 5,
    clientId: `chat-${name}`, // The name of the session: the same each time, another one on each device.
    clean: false,
    properties: { sessionExpiryInterval: WEEK_S },
    resubscribe: false, // Done below.
    reconnectPeriod: pause(), // Random, so that the clients of a lost node do not come back all at once.
  });
  const seen = new Set();
  const stop = (reason) => {
    client.end();
    stopped(reason);
  };
  const stopIfFinal = (code) => FINAL.has(code) && stop(FINAL.get(code));

  const subscribe = () => client.connected && client.subscribe(`${GROUP}/#`, { qos: 1 }, (error) => {
    if (error?.code === 0x80) setTimeout(subscribe, 5000); // Not now.
    else if (error && client.connected) stop(error.message);
  });
  client.on('connect', () => {
    client.options.reconnectPeriod = pause();
    subscribe(); // Each time: the last connection may have ended too early. What waits is not lost by it.
  });
  client.on('close', () => {
    client.options.reconnectPeriod = Math.min(client.options.reconnectPeriod * 2, 60000);
  });
  client.on('disconnect', (packet) => stopIfFinal(packet.reasonCode));
  client.on('error', (error) => stopIfFinal(error.code)); // Refused, or no connection.

  // MQTT.js acknowledges when this returns. If you keep messages, store this one before.
  client.on('message', (_topic, payload) => {
    let message;
    try {
      message = JSON.parse(payload.toString());
    } catch {
      return; // Not from this program.
    }
    if (typeof message?.text !== 'string' || seen.has(message.id)) return; // At QoS 1 a message may come twice.
    seen.add(message.id);
    show(message);
  });

  // MQTT.js holds new messages while it resends old ones, and rejects them if that connection is lost too.
  const publish = (payload) => client.publishAsync(GROUP, payload, { qos: 1 }).catch((error) => {
    if (error.message !== 'Connection closed' || client.disconnecting) throw error;
    return publish(payload);
  });

  return {
    // Done when the broker has the message, and fails when it refuses it.
    say: (text) => publish(JSON.stringify({ id: crypto.randomUUID(), from: name, text })),
    leave: () => client.endAsync(),
  };
}
