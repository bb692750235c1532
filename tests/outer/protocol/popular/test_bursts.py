"""MQTT 5 clients that ignore the broker's Receive Maximum stay connected, and each of their messages arrives once."""

from collections.abc import Sequence
from contextlib import closing

import paho.mqtt.client as paho
import pytest

from clients import ANSWER_S, Paho
from protocol.popular.link import Link
from protocol.popular.marker import END, before_end
from protocol.popular.programs import mqttjs
from report import wait_until

pytestmark = pytest.mark.default

# About twice the default Receive Maximum.
COUNT = 500


def check_received(subscriber: Paho, port: int, topic: str, disconnects: Sequence[object]) -> None:
    with closing(Paho(port, 5)) as publisher:
        publisher.publish(topic, END, 1)
    numbers = [int(message.payload) for message in before_end(subscriber)]
    found = f"{len(set(numbers))} of {COUNT} messages and {len(numbers) - len(set(numbers))} duplicates arrived"
    assert not disconnects, f"the publisher was disconnected: {disconnects}; {found}"
    assert numbers == list(range(COUNT)), f"not each once and in order: {found}"


def test_mqttjs_publishes_in_a_loop(ports: Sequence[int]) -> None:
    with closing(Paho(ports[1], 5)) as subscriber, Link(ports[0], burst=COUNT) as link:
        subscriber.subscribe(("burst/js", 1))
        disconnects = mqttjs("burst", port=link.port, topic="burst/js", count=COUNT)
        check_received(subscriber, ports[0], "burst/js", disconnects)


def test_paho_sends_its_queue_after_an_outage(ports: Sequence[int]) -> None:
    """paho queues messages while it is offline, and sends them all at once after CONNACK."""
    disconnects: list[str] = []
    acknowledged: set[int] = set()
    client = paho.Client(paho.CallbackAPIVersion.VERSION2, "outage", protocol=paho.MQTTv5)
    client.on_disconnect = lambda _client, _data, _flags, reason, _properties: disconnects.append(str(reason))
    client.on_publish = lambda _client, _data, mid, _reason, _properties: acknowledged.add(mid)
    with closing(Paho(ports[1], 5)) as subscriber, Link(ports[2], burst=COUNT) as link:
        subscriber.subscribe(("burst/paho", 1))
        client.connect("127.0.0.1", link.port)
        wait_until("paho connects", ANSWER_S, lambda: client.loop(0.05) == paho.MQTT_ERR_SUCCESS and client.is_connected())
        link.cut()
        wait_until("paho notices the outage", ANSWER_S, lambda: client.loop(0.05) != paho.MQTT_ERR_SUCCESS)
        disconnects.clear()
        for number in range(COUNT):
            client.publish("burst/paho", str(number), 1)
        client.reconnect()
        client.loop_start()
        try:
            wait_until("all messages are acknowledged", 3 * ANSWER_S, lambda: len(acknowledged) == COUNT)
            check_received(subscriber, ports[2], "burst/paho", disconnects)
        finally:
            client.disconnect()
            client.loop_stop()
