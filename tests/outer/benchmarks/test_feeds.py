"""Measures a timeline against a chat list with pages of history, and the costs of a large channel, on three nodes.

Each CPU time is that of all nodes together, without what they use while they are idle.
"""

import heapq
import json
import random
import statistics
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import pytest

import packets
from benchmarks.rig import started
from benchmarks.test_groups import add
from kit.api import Json, path
from kit.chats import device, take
from kit.cluster import Cluster, Node
from kit.history import LOG_RETAIN_S, PAGE, history_files
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.timeout(0)

ROUNDS = 5
IDLE_S = 3
USER = "reader"
CHANNEL = "posts/star"
POST = "x" * 200
SETTINGS = {
    "auth.jwt_superuser_claim": "root",
    "cluster.heartbeat": "1s",
    "cluster.log_retain": f"{LOG_RETAIN_S}s",
    "history.requests_per_second": 0,
}


@pytest.fixture
def cluster(magpie: Path) -> Iterator[Cluster]:
    with started(Cluster(magpie, settings=SETTINGS).with_chats()) as cluster:
        cluster.nodes[0].api.call("POST", "/acl", {"effect": "allow", "action": "subscribe", "who": "everybody", "pattern": "user/%u"}, 201)
        cluster.nodes[0].api.keep_history("posts/#")
        yield cluster


class Meter:
    """Create it when the nodes have the connections of the measurement."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.idle_share = cluster, 0.0
        # The checkpoints of the set-up are written first.
        time.sleep(IDLE_S)
        self.idle_share = min(self.cpu_s(partial(time.sleep, IDLE_S)) for _ in range(2)) / IDLE_S

    def cpu_s(self, work: Callable[[], object]) -> float:
        before, began = self.cluster.cpu_s(), time.monotonic()
        work()
        return self.cluster.cpu_s() - before - self.idle_share * (time.monotonic() - began)


class Reader:
    """Reads on one connection, and counts the requests and the bytes of their answers."""

    def __init__(self, node: Node, transport: str) -> None:
        self.token = node.token
        self.connection = device(node, USER) if transport == "MQTT" else HTTPConnection("127.0.0.1", node.http)
        self.requests = self.bytes = 0

    def ask(self, topic: str, route: str, **fields: Any) -> Json:
        fields = {name: value for name, value in fields.items() if value is not None}
        if isinstance(self.connection, Client):
            self.connection.send(packets.publish(topic, json.dumps(fields).encode(), version=4))
            answer = take(self.connection, topic)
        else:
            self.connection.request("GET", f"/api/v1{route}?{urlencode(fields)}", headers={"Authorization": f"Bearer {self.token}"})
            answer = self.connection.getresponse().read()
        self.requests, self.bytes = self.requests + 1, self.bytes + len(answer)
        return dict(json.loads(answer))

    def timeline(self) -> Iterator[list[Json]]:
        page: Json = {"next": None}
        while True:
            page = self.ask("$timeline/", path("users", USER, "timeline"), filter="posts/#", limit=PAGE, before=page["next"])
            yield page["messages"]

    def list_and_history(self) -> Iterator[list[Json]]:
        """Begins with the newest post of each row, and reads a short page of a topic only when the merge needs its next post."""
        def posts_of(row: Json) -> Iterator[Json]:
            topic, before = row["topic"], row["newest"]["id"]
            yield row["newest"]
            while before:
                page = self.ask(f"$history/{topic}", path("messages", topic), limit=5, before=before)
                yield from page["messages"]
                before = page["next"]

        rows = self.ask("$chats/", path("users", USER, "chats"), count_max=1)["chats"]
        merged = heapq.merge(*map(posts_of, sorted(rows, key=lambda it: it["topic"])), key=lambda it: -it["published_ms"])
        while True:
            yield [next(merged) for _ in range(PAGE)]


def test_timeline(cluster: Cluster, parameter: Callable[[str, int], int]) -> None:
    """Each topic has twenty posts on average. Nine tenths are in files, and the others were published just before the measurement."""
    node, topics = cluster.nodes[0], [f"posts/{number}" for number in range(parameter("follows", 500))]
    choose = random.Random(1).choices

    def publish(some: list[str]) -> None:
        # Small batches spread the posts over time.
        for at in range(0, len(some), 25):
            node.api.call("POST", "/publish", {"messages": [{"topic": it, "payload": POST, "qos": 1, "sender": "author"} for it in some[at:at + 25]]})

    node.api.join(((USER, topic) for topic in topics), history="all")
    publish(topics + choose(topics, k=17 * len(topics)))
    time.sleep(LOG_RETAIN_S + 2)
    wait_until("history files", 120, lambda: all(any(it.suffix == ".run" for it in history_files(one)) for one in cluster.nodes), every=1)
    publish(choose(topics, k=2 * len(topics)))
    meter, expected, rounds = Meter(cluster), None, parameter("rounds", ROUNDS)
    for transport in ("MQTT", "HTTP"):
        reader = Reader(node, transport)
        for name, feed in (("timeline", reader.timeline), ("list and history", reader.list_and_history)):
            figures: dict[int, list[tuple[float, int, int]]] = {1: [], 2: [], 10: []}
            for _ in range(rounds):
                pages, read = feed(), []
                for number in range(1, max(figures) + 1):
                    reader.requests = reader.bytes = 0
                    cpu_s = meter.cpu_s(lambda pages=pages, read=read: read.append(next(pages)))
                    figures.get(number, []).append((cpu_s, reader.requests, reader.bytes))
                ids = [it["id"] for page in read for it in page]
                assert ids == (expected := expected or ids) and len(set(ids)) == PAGE * max(figures)
            for number, samples in figures.items():
                cpu_s, requests, size = map(statistics.median, zip(*samples, strict=True))
                print(f"{transport}, {name}, page {number}: {requests} requests, {size / 1000:.1f} kB, {cpu_s * 1000:.1f} ms of CPU")
        reader.connection.close()


def test_large_channel(cluster: Cluster, parameter: Callable[[str, int], int]) -> None:
    node, members = cluster.nodes[0], [f"user{number:07}" for number in range(parameter("members", 100_000))]
    add(node, [(user, CHANNEL) for user in members])
    with ThreadPoolExecutor(8) as pool:
        online = list(pool.map(lambda number: device(cluster.nodes[number % 3], members[number]), range(parameter("online", 2000))))
    worker = device(node, "worker", claims={"root": True})
    worker.subscribe("$events/push/+")
    meter, sizes = Meter(cluster), []

    def post(kind: str) -> None:
        """Ends when the post is delivered, and its push events have arrived."""
        message_id = node.api.publish(CHANNEL, POST, sender="star")
        for client in online:
            client.answer(client.receive(packets.PUBLISH))
        sizes.clear()
        unnamed = len(members) if kind else 0
        while unnamed:
            payload = take(worker, "$events/push/", 120)
            if (event := json.loads(payload))["id"] == message_id:
                sizes.append(len(payload))
                unnamed -= len(members) if event.get("broadcast") else len(event["users"])
        # The nodes handle the last acknowledgements.
        time.sleep(1)

    print(f"{len(members)} members, {len(online)} of them online")
    for kind in ("", "broadcast", "member"):
        node.api.call("POST", "/settings", {"set": {f"cluster.{it}_push_filters": [CHANNEL] * (it == kind) for it in ("broadcast", "member")}})
        # Switching push on also reports earlier posts.
        post(kind)
        cpu_s = statistics.median(meter.cpu_s(partial(post, kind)) for _ in range(ROUNDS))
        print(f"a post with {kind or 'no'} push: {cpu_s:.3f} s of CPU, {len(sizes)} events, {sum(sizes) / 1000:.1f} kB")

    def count() -> None:
        assert node.api.get("/memberships/count", filter=CHANNEL) == {"members": len(members)}

    def close() -> None:
        while (status := node.api.attempt("DELETE", f"/memberships?{urlencode({'filter': CHANNEL})}").status) != 200:
            assert status in (202, 503)

    for name, work in (("counting", count), ("closing", close)):
        began = time.monotonic()
        cpu_s = meter.cpu_s(work)
        print(f"{name}: {time.monotonic() - began:.3f} s, {cpu_s:.3f} s of CPU")
    assert cluster.metric("magpie_memberships") == 0
    for client in (worker, *online):
        client.close()
