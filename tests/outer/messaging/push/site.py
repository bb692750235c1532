"""A cluster with users, and a backend that reads all events. The backend uses the first node."""

import dataclasses
import json
import time

import packets
from kit.mqtt.background import Recorder
from kit.mqtt.blocking import Client
from messaging.users import BACKEND, PEOPLE, add_backend_and_people
from report import check, wait_until

# Covers a dead node's detection on a busy machine.
WITHIN_S = 60


class Site:
    def __init__(self, cluster):
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.node = cluster.nodes[0]
        self.api = self.node.api
        add_backend_and_people(self.node)
        self.watcher = Recorder("watcher", self.node, is_persistent=True, user=BACKEND)
        self.watcher.subscribe(["$events/#"])

    def close(self):
        self.watcher.close()

    def publish(self, topic, payload, **fields):
        return self.publish_to_all([topic], payload, **fields)[0]

    def publish_to_all(self, topics, payload, **fields):
        """Retries until each message is committed, once, and returns their ids."""
        messages, ids = [{"topic": topic, "payload": payload, "key": payload, **fields} for topic in topics], []

        def are_accepted():
            response = dataclasses.replace(self.api, seconds=20).attempt("POST", "/publish", {"messages": messages})
            check(response.status not in (400, 409), f"{response.status} {response.text}")
            answer = response.json if response.status else {}
            ids[:] = [result.get("id") for result in answer.get("results", [{}])]
            return all(ids)

        wait_until(f"a publish to {topics}", WITHIN_S, are_accepted)
        return ids

    def events(self, kind):
        return [json.loads(message.payload) for message in list(self.watcher.got) if message.topic.startswith(f"$events/{kind}/")]

    def subscribed(self, client, topic_filter, node=None):
        """An anonymous client that acknowledges nothing."""
        deadline = time.monotonic() + WITHIN_S
        while True:
            try:
                subscriber = Client((node or self.node).mqtt, client, version=4, clean=False)
                subscriber.subscribe(topic_filter, qos=1)
                return subscriber
            except (packets.Closed, TimeoutError) as error:
                # Leaders may still be moving after a restart.
                check(time.monotonic() < deadline, f"{client} cannot subscribe: {error}")
                time.sleep(0.2)

    def device(self, client, topic_filter, node=None, user=PEOPLE):
        """A user's client that acknowledges everything."""
        device = Recorder(client, node or self.node, is_persistent=True, user=user)
        device.subscribe([topic_filter])
        return device

    def restart(self, node):
        node.start()
        self.cluster.wait_ready()
