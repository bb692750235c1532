"""Clients that are no members, and record the messages of all chats or the broker's events."""

import json
import math
import time
from collections import defaultdict
from types import SimpleNamespace

from kit.mqtt.background import Recorder
from report import wait_until


class Observer(Recorder):
    """A client without a persistent session that reads all chats on one node, and subscribes again on each connection."""

    def __init__(self, service, node, version):
        name = f"observer-{node.name}"
        # The monotonic times of each SUBACK and of the end of its connection.
        self.intervals = []
        super().__init__(name, node, user=(name, service.token_for(name, "chat/+")), version=version)
        self.client.reconnect_delay_set(0.2, 0.2)
        self.client.on_subscribe = self.subscribed
        self.client.on_disconnect = self.disconnected
        self.client.on_connect = lambda *_: self.client.subscribe("chat/+", 1)
        self.client.subscribe("chat/+", 1)
        wait_until(f"{name} is subscribed", 60, lambda: self.intervals)

    def subscribed(self, _client, _data, _mid, codes, _properties):
        if codes == [1]:
            self.intervals.append([time.monotonic(), math.inf])
        else:
            self.client.subscribe("chat/+", 1)

    def disconnected(self, *_):
        for interval in self.intervals:
            interval[1] = min(interval[1], time.monotonic())

    def was_subscribed(self, since, until):
        return any(begin <= since and until <= end for begin, end in self.intervals)

    def names(self):
        """Returns the sender and the key of each message by its topic, in the order of arrival."""
        names = defaultdict(list)
        for message in self.got:
            sender, _, key = message.payload.decode().partition(" says ")
            names[message.topic].append((sender, key))
        return names


class Events:
    """Records the broker's presence and push events, with a persistent session."""

    def __init__(self, service):
        self.pushes = []
        self.online = defaultdict(list)  # user -> (when, whether)
        self.connected = defaultdict(set)  # user -> clients
        balancer = SimpleNamespace(host="127.0.0.1", mqtt=service.phones_port)
        self.recorder = Recorder("events", balancer, is_persistent=True, user=("events", service.token_for("events", "$events/#")), version=4)
        # The delay of an event includes the time that this client takes to reconnect.
        self.recorder.client.reconnect_delay_set(0.1, 0.5)
        self.recorder.client.on_message = self.received
        self.recorder.subscribe(["$events/presence/+", "$events/push/+"])

    def received(self, _client, _data, message):
        content = json.loads(message.payload)
        if message.topic.startswith("$events/push/"):
            self.pushes.append(content)
        for event in content.get("events", []):
            clients = self.connected[event["user"]]
            (clients.add if event["event"] == "connected" else clients.discard)(event["client"])
            self.online[event["user"]].append((time.monotonic(), bool(clients)))

    def close(self):
        self.recorder.close()
