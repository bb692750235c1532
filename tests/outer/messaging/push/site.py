"""A cluster with users, and a backend that reads all events. The backend uses the first node."""

import json
import time
import urllib.request

from backend import post, prepare
from kit.mqtt.background import Recorder
from report import check, wait_until
from wire_client import SUBACK, Lost, Wire

# Covers a dead node's detection on a busy machine.
WITHIN_S = 60
PEOPLE = ("people", "people-secret")


class Site:
    def __init__(self, cluster, random):
        self.random = random
        self.cluster, self.nodes, self.node = cluster, cluster.nodes, cluster.nodes[0]

    def __enter__(self):
        prepare(self.node)
        self.watcher = Recorder("watcher", self.node, is_persistent=True, user=("backend", "backend-secret"))
        self.watcher.subscribe(["$events/#"])
        return self

    def __exit__(self, *_):
        self.watcher.close()

    def call(self, method, path, body=None):
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {self.node.token}"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.node.host}:{self.node.http}/api/v1/{path}", data, headers, method=method)
        with urllib.request.urlopen(request, timeout=30) as response:
            return json.loads(response.read() or "null")

    def publish(self, topic, payload, **fields):
        return self.publish_to_all([topic], payload, **fields)[0]

    def publish_to_all(self, topics, payload, **fields):
        """Retries until each message is committed, once, and returns their ids."""
        messages, ids = [{"topic": topic, "payload": payload, "key": payload, **fields} for topic in topics], []

        def are_accepted():
            status, response = post(self.node, {"messages": messages})
            check(status not in (400, 409), f"{status} {response}")
            ids[:] = [result.get("id") for result in response.get("results", [{}])]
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
                wire = Wire(node or self.node, client)
                wire.subscribe(topic_filter, 1)
                check(wire.expect(SUBACK).code == 1, f"{client} may not subscribe")
                return wire
            except Lost as error:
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
