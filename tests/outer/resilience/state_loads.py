"""Loads that each fill one kind of replicated state. A load yields the reason codes of one round after another."""

import contextlib
import itertools
import time
from collections.abc import Callable, Iterator

import packets
from kit.cluster import Node
from kit.mqtt.blocking import Client

PATIENCE_S = 180
QUOTA_EXCEEDED = 0x97
PICTURE_BYTES = 50_000
PICTURES_PER_ROUND = 24
HUGE_TOPIC_BYTES = 33_000
# The nodes that these loads fill.
LIMIT = 512 << 20
BUDGET = 192 << 20
SETTINGS: dict[str, object] = {"partitions": 8, "session.publish_deadline": "60s", "cluster.route_linger": "1s"}

Load = Callable[[Node, str], Iterator[set[int]]]


def fill(rounds: Iterator[set[int]]) -> None:
    """Continues until all rounds are refused for so long that no partition can have memory left to lend."""
    refused_since = None
    while refused_since is None or time.monotonic() < refused_since + 8:
        codes = next(rounds)
        assert codes <= {0, 1, QUOTA_EXCEEDED}, codes
        refused_since = refused_since or time.monotonic() if codes == {QUOTA_EXCEEDED} else None


def shares(node: Node) -> float:
    return node.api.metric("magpie_replica_memory_share_bytes")


def estimate(node: Node) -> float:
    return node.api.metric("magpie_replica_memory_bytes")


def retained(node: Node, name: str) -> Iterator[set[int]]:
    return _publish(node, f"{name}/{{}}", bytes(PICTURE_BYTES), PICTURES_PER_ROUND, retain=True)


def tiny_retained(node: Node, name: str) -> Iterator[set[int]]:
    return _publish(node, f"{name}/{{}}", b"on", 250, retain=True)


def long_topics(node: Node, name: str) -> Iterator[set[int]]:
    """Each queued message has a topic of its own."""
    _subscribe_offline(node, name)
    return _publish(node, f"{name}/{'t' * 1000}/{{}}", b"x", 200, retain=False)


def huge_topics(node: Node, name: str) -> Iterator[set[int]]:
    _subscribe_offline(node, name)
    return _publish(node, f"{name}/{'t' * HUGE_TOPIC_BYTES}/{{}}", b"x", 24, retain=False)


def backlog(node: Node, name: str) -> Iterator[set[int]]:
    """All queued messages have one topic, and thus one partition."""
    _subscribe_offline(node, name)
    return _publish(node, f"{name}/jobs", b"x", 2000, retain=False)


def long_filters(node: Node, name: str) -> Iterator[set[int]]:
    return _sessions(node, name, 100, "f" * 1000)


def short_filters(node: Node, name: str) -> Iterator[set[int]]:
    return _sessions(node, name, 500, "status")


def deep_filters(node: Node, name: str) -> Iterator[set[int]]:
    """Each filter has 120 levels, and shares none of the last 117 with another."""
    return _sessions(node, name, 100, "/".join([*(f"{{0}}.{{1}}.{it}" for it in range(116)), "#"]))


def memberships(node: Node, name: str) -> Iterator[set[int]]:
    for number in itertools.count():
        changes = [{"user": f"{name}-{number}-{at % 100}", "filter": f"chat/{name}/{number}/{at // 10}"} for at in range(1000)]
        response = node.api.attempt("POST", "/memberships", {"add": changes})
        assert response.status == 200 or "memory_max" in response.text, response.text
        yield {QUOTA_EXCEEDED if "memory_max" in response.text else 0}


def _publish(node: Node, topic: str, payload: bytes, window: int, retain: bool) -> Iterator[set[int]]:
    with contextlib.closing(Client(node.mqtt, "heavy", keep_alive_s=0)) as client:
        for first in itertools.count(step=window):
            messages = (packets.publish(topic.format(first + at), payload, 1, at + 1, retain=retain) for at in range(window))
            client.send(b"".join(messages), PATIENCE_S)
            yield {client.receive(packets.PUBACK, PATIENCE_S).code for _ in range(window)}


def _subscribe_offline(node: Node, name: str) -> None:
    absent = Client(node.mqtt, name, properties=packets.session_expiry(3600))
    absent.subscribe(f"{name}/#", qos=1)
    absent.disconnect()


def _sessions(node: Node, name: str, filters: int, suffix: str) -> Iterator[set[int]]:
    for number in itertools.count():
        try:
            client = Client(node.mqtt, f"{name}-{number}", keep_alive_s=0, properties=packets.session_expiry(3600))
        except packets.Closed as error:
            yield {int(str(error).removeprefix("CONNACK "), 16)}
            continue
        client.send(packets.subscribe([f"{name}/{number}/{at}/{suffix.format(number, at)}" for at in range(filters)], qos=1), PATIENCE_S)
        codes = set(client.receive(packets.SUBACK, PATIENCE_S).payload)
        client.disconnect()
        yield codes
