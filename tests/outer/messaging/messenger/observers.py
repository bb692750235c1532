"""Clients that are no members, and record the messages of all chats or the broker's events."""

import json
import time
from collections import defaultdict
from types import SimpleNamespace

from clients import Patient
from kit.mqtt.background import Recorder


class Observer:
    """A client without a persistent session that reads all chats on one node."""

    def __init__(self, service, node, version):
        self.name = f"observer-{node.name}"
        self.got = defaultdict(list)  # topic -> (sender, key) as they came
        self.client = Patient(self.name, [node.mqtt], ["chat/+"], version, self.received, user=(self.name, service.token_for(self.name, "chat/+")))

    def received(self, _client, message, _at):
        sender, _, key = message.payload.decode().partition(" says ")
        self.got[message.topic].append((sender, key))


class Events:
    """Records the broker's presence and push events, with a persistent session."""

    def __init__(self, service):
        self.pushes = []
        self.online = defaultdict(list)  # user -> (when, whether)
        self.connected = defaultdict(set)  # user -> clients
        balancer = SimpleNamespace(host="127.0.0.1", mqtt=service.phones.port)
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
