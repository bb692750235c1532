"""Three nodes of 512 MiB, in which one client stores as much as they accept.

The cluster must refuse it, and no node may be killed. A node restarts at the ceiling, and a higher limit ends the refusals.
The suite needs root and cgroups. The simulation checks in the default tier what is refused, and that nothing is lost.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import packets
from kit import cgroups
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.long

LIMIT = 512 << 20
BUDGET = 192 << 20
PATIENCE_S = 180
QUOTA_EXCEEDED = 0x97

# A load yields the reason codes of one round after another.
Load = Callable[[Node, str], Iterator[set[int]]]


def publish_rounds(node: Node, topic: str, payload: bytes, window: int, retain: bool) -> Iterator[set[int]]:
    with contextlib.closing(Client(node.mqtt, "heavy", keep_alive_s=0)) as client:
        for first in itertools.count(step=window):
            messages = (packets.publish(f"{topic}/{first + at}", payload, 1, at + 1, retain=retain) for at in range(window))
            client.send(b"".join(messages), PATIENCE_S)
            yield {client.receive(packets.PUBACK, PATIENCE_S).code for _ in range(window)}


def retained(node: Node, name: str) -> Iterator[set[int]]:
    return publish_rounds(node, name, bytes(50_000), 24, retain=True)


def queued(node: Node, name: str) -> Iterator[set[int]]:
    absent = Client(node.mqtt, name, properties=packets.session_expiry(3600))
    absent.subscribe(f"{name}/#", qos=1)
    absent.disconnect()
    return publish_rounds(node, f"{name}/{'t' * 1000}", b"x", 200, retain=False)


def sessions(node: Node, name: str) -> Iterator[set[int]]:
    for number in itertools.count():
        try:
            client = Client(node.mqtt, f"{name}-{number}", keep_alive_s=0, properties=packets.session_expiry(3600))
        except packets.Closed as error:
            yield {int(str(error).removeprefix("CONNACK "), 16)}
            continue
        client.send(packets.subscribe([f"{name}/{number}/{at}/{'f' * 1000}" for at in range(100)], qos=1), PATIENCE_S)
        codes = set(client.receive(packets.SUBACK, PATIENCE_S).payload)
        client.disconnect()
        yield codes


def fill(rounds: Iterator[set[int]]) -> None:
    """Continues until so many rounds in a row are refused that all partitions must be full."""
    refused = 0
    while refused < 24:
        codes = next(rounds)
        assert codes <= {0, 1, QUOTA_EXCEEDED}, codes
        refused = refused + 1 if codes == {QUOTA_EXCEEDED} else 0


def estimate(node: Node) -> float:
    return node.api.metric("magpie_replica_memory_bytes")


@pytest.mark.parametrize("load", [retained, queued, sessions])
def test_the_cluster_refuses_growth_until_its_limit_is_raised(magpie: Path, load: Load) -> None:
    settings = {"partitions": 8, "session.publish_deadline": "60s", "cluster.route_linger": "1s"}
    cluster = Cluster(magpie, defaults=CALM, settings=settings)
    with cgroups.limited(cluster, LIMIT) as groups:
        first, _, last = cluster.nodes
        wait_until("the budgets are offered", PATIENCE_S, lambda: first.api.metric("magpie_replica_memory_share_bytes") == BUDGET)
        fill(load(first, "before"))
        assert 0.9 * BUDGET < estimate(first) < 1.1 * BUDGET
        assert {("memory_low", load.__name__), ("memory_refusals", None)} <= {(it["kind"], it["subject"]) for it in first.api.alarms()}
        assert "has used its share of memory_max" in first.log.read_text()
        print(f"{estimate(first) / 2**20:.0f} MiB are estimated, and the nodes use {[it.used_bytes() >> 20 for it in groups]} MiB")

        last.kill()
        last.start()
        wait_until("the node has all its data again", PATIENCE_S, lambda: last.is_ready() and estimate(last) > 0.9 * BUDGET, every=0.5)
        print(f"it uses {groups[2].used_bytes() >> 20} MiB after its restart, and the peaks are {[it.peak_bytes >> 20 for it in groups]} MiB")
        with contextlib.closing(Client(last.mqtt, "light")) as light:
            light.subscribe("light")
            light.send(packets.publish("light", b"hello", qos=1))
            answers = {it.kind: it for it in (light.receive(), light.receive())}
            assert (answers[packets.PUBACK].code, answers[packets.PUBLISH].payload) == (0, b"hello")
        cgroups.check_within_limits(groups)

        for node, group in zip(cluster.nodes, groups):
            node.stop()
            group.set_limit(2 * LIMIT)
            node.start()
            cluster.wait_ready(PATIENCE_S)
        wait_until("the shares rise", PATIENCE_S, lambda: first.api.metric("magpie_replica_memory_share_bytes") == 3 * BUDGET)
        wait_until("the alarm ends", PATIENCE_S, lambda: "memory_low" not in [it["kind"] for it in first.api.alarms()], every=0.5)
        assert QUOTA_EXCEEDED not in next(load(first, "after"))
