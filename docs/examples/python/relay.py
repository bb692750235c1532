"""Relays messages both ways between two MQTT 5 brokers, while clients move to the new one.

    pip install paho-mqtt
    OLD=mqtt://user:password@old NEW=mqtts://user:password@new python relay.py CLIENT_ID FILTER...

It stores nothing: it acknowledges a message only when the other broker has. Unlike a broker's
bridge, it copies the old retained messages only once. See docs/guides/migration.md.
"""

from __future__ import annotations

import math
import os
import select
import ssl
import sys
import time
from collections import deque
from contextlib import closing
from urllib.parse import unquote, urlsplit

import paho.mqtt.client as mqtt
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode
from paho.mqtt.subscribeoptions import SubscribeOptions

NEVER_EXPIRES = 0xFFFFFFFF
# Messages in flight do not count towards a broker's queue limit, which the copy would exceed.
RECEIVE_MAXIMUM = 50_000
# No retry cures Topic Name invalid, or Payload format invalid.
INVALID = (0x90, 0x99)
# The cluster's packet size limit cannot be raised above this.
PACKET_SIZE_MAX = 8 * 1024 * 1024


def packet_size(message: mqtt.MQTTMessage) -> int:
    properties: bytes = message.properties.pack() if message.properties else b"\0"  # type: ignore[no-untyped-call]
    packet_id = 2 if message.qos > 0 else 0
    remaining = 2 + len(message.topic.encode()) + packet_id + len(properties) + len(message.payload)
    return 1 + math.ceil(remaining.bit_length() / 7) + remaining


class Broker:
    """One end of the relay. Its session outlasts its connections."""

    other: Broker

    def __init__(self, name: str, client_id: str, filters: list[str], retain_handling: int) -> None:
        self.name = name
        self.client_id = client_id
        self.filters = filters
        self.retain_handling = retain_handling
        self.packet_size_max = PACKET_SIZE_MAX
        # Messages from this broker, each with its delivery to the other, unless it is dropped.
        self.forwarded: deque[tuple[mqtt.MQTTMessage, mqtt.MQTTMessageInfo | None]] = deque()

    def connect(self) -> Broker:
        url = urlsplit(os.environ[self.name])
        self.forwarded.clear()
        self.client = mqtt.Client(CallbackAPIVersion.VERSION2, self.client_id, protocol=mqtt.MQTTv5, manual_ack=True)
        self.client.on_connect = lambda _client, _data, _flags, reason, properties: self.connected(reason, properties)
        self.client.on_subscribe = lambda _client, _data, _id, reasons, _properties: self.subscribed(reasons)
        self.client.on_message = lambda _client, _data, message: self.forward(message)
        self.client.on_publish = lambda _client, _data, _id, reason, _properties: self.published(reason)
        if url.username:
            self.client.username_pw_set(unquote(url.username), unquote(url.password or ""))
        if url.scheme == "mqtts":
            self.client.tls_set()
        properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
        properties.SessionExpiryInterval = NEVER_EXPIRES
        properties.ReceiveMaximum = RECEIVE_MAXIMUM
        port = url.port or (8883 if url.scheme == "mqtts" else 1883)
        try:
            self.client.connect(url.hostname or "", port, keepalive=15, clean_start=False, properties=properties)
        except OSError as error:
            raise ConnectionError(f"{self.name}: {error}") from error
        return self

    def fileno(self) -> int:
        if socket := self.client.socket():
            return socket.fileno()
        raise ConnectionError(f"{self.name}: the connection has ended")

    def close(self) -> None:
        if socket := self.client.socket():
            socket.close()

    def connected(self, reason: ReasonCode, properties: Properties | None) -> None:
        if reason.is_failure:
            raise ConnectionError(f"{self.name}: {reason}")
        self.packet_size_max = getattr(properties, "MaximumPacketSize", PACKET_SIZE_MAX)
        if self.name == "NEW":
            self.subscribe()

    def subscribe(self) -> None:
        # No Local prevents a loop.
        options = SubscribeOptions(qos=1, noLocal=True, retainAsPublished=True, retainHandling=self.retain_handling)
        self.client.subscribe([(name, options) for name in self.filters])

    def subscribed(self, reasons: list[ReasonCode]) -> None:
        for name, reason in zip(self.filters, reasons):
            if reason.is_failure:
                sys.exit(f"{self.name} refuses the subscription to {name}: {reason}")
        # Even if the broker loses the session, a second copy must not overwrite newer values.
        self.retain_handling = SubscribeOptions.RETAIN_DO_NOT_SEND
        print(f"{self.name}: subscribed", file=sys.stderr)
        # Retained messages with QoS 0 are sent only once, so the cluster must accept the relay first.
        if self.name == "NEW":
            self.other.subscribe()

    def forward(self, message: mqtt.MQTTMessage) -> None:
        delivery = self.other.publish(message)
        if message.qos > 0:
            self.forwarded.append((message, delivery))

    def publish(self, message: mqtt.MQTTMessage) -> mqtt.MQTTMessageInfo | None:
        size = packet_size(message)
        if size > self.packet_size_max:
            problem = f"{self.name} does not accept a packet of {size} bytes to {message.topic!r}"
            if message.qos > 0 and size <= PACKET_SIZE_MAX:
                sys.exit(f"{problem}, which stays queued. Raise its max_packet_size")
            print(f"{problem}, which is dropped", file=sys.stderr)
            return None
        delivery = self.client.publish(message.topic, message.payload, message.qos, message.retain, message.properties)
        self.check(delivery.rc)
        return delivery

    def published(self, reason: ReasonCode) -> None:
        if reason.value in INVALID:
            print(f"{self.name} rejects a message, which is dropped: {reason}", file=sys.stderr)
        elif reason.is_failure:
            sys.exit(f"{self.name} refuses a message, which stays queued: {reason}. Check its ACL and limits")

    def may_read(self) -> bool:
        """After CONNACK, the other broker sets the pace."""
        return not self.client.is_connected() or (self.other.client.is_connected() and not self.other.client.want_write())

    def has_buffered(self) -> bool:
        socket = self.client.socket()
        return isinstance(socket, ssl.SSLSocket) and socket.pending() > 0

    def work(self) -> None:
        if self.may_read():
            self.check(self.client.loop_read())
        while self.other.forwarded:
            message, delivery = self.other.forwarded[0]
            if delivery is not None and not delivery.is_published():
                break
            self.other.forwarded.popleft()
            self.other.check(self.other.client.ack(message.mid, message.qos))
        self.check(self.client.loop_write())
        self.check(self.client.loop_misc())

    def check(self, code: int) -> None:
        if code != mqtt.MQTT_ERR_SUCCESS:
            raise ConnectionError(f"{self.name}: the connection has ended")


def relay(*brokers: Broker) -> None:
    while True:
        readers = [it for it in brokers if it.may_read()]
        writers = [it for it in brokers if it.client.want_write()]
        if not any(it.has_buffered() for it in readers):
            select.select(readers, writers, [], 1)
        for broker in brokers:
            broker.work()


def main() -> None:
    if len(sys.argv) < 3 or not all(os.environ.get(name, "").startswith(("mqtt://", "mqtts://")) for name in ("OLD", "NEW")):
        sys.exit(__doc__)
    client_id, *filters = sys.argv[1:]
    old = Broker("OLD", client_id, filters, SubscribeOptions.RETAIN_SEND_IF_NEW_SUB)
    new = Broker("NEW", client_id, filters, SubscribeOptions.RETAIN_DO_NOT_SEND)
    old.other = new
    new.other = old
    while True:
        # Both connections end together, so each broker resends what the other has not confirmed.
        try:
            with closing(new.connect()), closing(old.connect()):
                relay(old, new)
        except ConnectionError as error:
            print(f"{error}; reconnecting", file=sys.stderr)
            time.sleep(1)


if __name__ == "__main__":
    main()
