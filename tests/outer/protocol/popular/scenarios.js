// Applications of MQTT.js on MQTT 5, with the library's defaults. `node scenarios.js NAME JSON` runs one and prints its result as JSON.
'use strict';

const mqtt = require('mqtt');

const connect = (port) => mqtt.connectAsync(`mqtt://127.0.0.1:${port}`, { protocolVersion: 5 }, false);

const scenarios = {
  // Subscribes to each filter with its identifier, if any. Returns the identifiers of each copy of one message.
  async overlap({ subscriberPort, publisherPort, topic, subscriptions }) {
    const [subscriber, publisher] = await Promise.all([connect(subscriberPort), connect(publisherPort)]);
    for (const [filter, subscriptionIdentifier] of subscriptions) {
      await subscriber.subscribeAsync(filter, { qos: 1, ...(subscriptionIdentifier && { properties: { subscriptionIdentifier } }) });
    }
    const copies = [];
    const ended = new Promise((resolve) => {
      subscriber.on('message', (_topic, payload, packet) => {
        if (String(payload) === 'end') resolve();
        else copies.push([packet.properties?.subscriptionIdentifier ?? []].flat());
      });
    });
    await publisher.publishAsync(topic, 'message', { qos: 1 });
    await publisher.publishAsync(topic, 'end', { qos: 1 });
    await ended;
    await Promise.all([subscriber.endAsync(), publisher.endAsync()]);
    return copies;
  },

  // Publishes numbers in a loop without waiting for acknowledgements. Returns the events that interrupted the connection.
  async burst({ port, topic, count }) {
    const client = await connect(port);
    const events = [];
    client.on('disconnect', (packet) => events.push(`DISCONNECT 0x${packet.reasonCode.toString(16)}`));
    client.on('error', (error) => events.push(error.message));
    client.on('reconnect', () => events.push('reconnect'));
    await Promise.all(Array.from({ length: count }, (_, number) => client.publishAsync(topic, String(number), { qos: 1 })));
    await client.endAsync();
    return events;
  },
};

const [name, parameters] = process.argv.slice(2);
scenarios[name](JSON.parse(parameters)).then((result) => process.stdout.write(JSON.stringify(result)));
