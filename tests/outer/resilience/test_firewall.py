"""One node or link breaks in one direction or only for large packets, or one node keeps crashing.

The other nodes must serve, an alarm must name the fault, and the cluster must recover by itself. The suite needs root and nftables.
The long variant has the default timeouts, and prints how long the clients were disturbed.
"""

import contextlib
import itertools
import shutil
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

import packets
from kit.cluster import STEADY, Cluster, Node
from kit.mqtt.blocking import Client
from network import Network
from report import Failure, check, wait_until

pytestmark = pytest.mark.default

PATIENCE_S = 120
# An operation that takes longer has waited for the broken node or link.
OPERATION_S = 5
# This many topics reach every partition.
TOPICS = 24
PAYLOAD_BYTES = (10, 2000, 30_000)
CRASH_EVERY_S = 8
FAULT_KINDS = {"link_broken", "link_relayed", "crash_loop", "node_slow", "node_down", "node_unreachable", "node_not_ready"}
LARGE = "ip length > 1450"
rounds = itertools.count()


@pytest.fixture
def count():
    """The number of nodes, unless the test has a parameter of this name."""
    return 3


@pytest.fixture
def cluster(magpie, long, count, own_network):
    """The leader of the control group is the first node."""
    if not shutil.which("nft"):
        pytest.skip("it needs nft")
    with Network(count) as network, Cluster(magpie, count, None if long else STEADY, network=network) as cluster:
        serve(cluster.nodes)
        cluster.nodes.sort(key=lambda it: "control" not in it.leads())
        yield cluster


def dialling(source: Node, target: Node) -> str:
    return f"ip saddr {source.host} ip daddr {target.host} tcp dport {target.cluster}"


def large_between(one: Node, other: Node) -> list[str]:
    return [f"ip saddr {a.host} ip daddr {b.host} {LARGE}" for a, b in ((one, other), (other, one))]


def faults(asked: Node) -> set[tuple[str, str, str | None]]:
    """Returns the kind, the node and the subject of each alarm about a node or a link."""
    return {(it["kind"], it["node"], it["subject"]) for it in asked.api.alarms() if it["kind"] in FAULT_KINDS}


def expect_alarm(asked: Node, kind: str, node: Node, subject: Node | None = None) -> None:
    alarm = (kind, node.name, subject and subject.name)
    wait_until(f"{asked.name} lists the alarm {alarm}", PATIENCE_S, lambda: alarm in faults(asked), every=0.5)


def serve(nodes: list[Node]) -> None:
    """On each node, a new client publishes to all partitions for one on the next node. A join waits for every node that is in service."""
    for here, there in zip(nodes, nodes[1:] + nodes[:1]):
        name = f"round{next(rounds)}"
        with (
            contextlib.closing(Client(here.mqtt, f"{name}-publisher", 4, here.host)) as publisher,
            contextlib.closing(Client(there.mqtt, f"{name}-subscriber", 4, there.host)) as subscriber,
        ):
            subscriber.subscribe(f"{name}/#")
            sent = [(f"{name}/{number}", b"x" * size) for number, size in zip(range(TOPICS), itertools.cycle(PAYLOAD_BYTES))]
            publisher.publish_all(sent)
            received = [subscriber.receive(packets.PUBLISH, OPERATION_S).payload for _ in sent]
            assert sorted(received) == sorted(payload for _, payload in sent), "other messages arrived"
        replace(here.api, seconds=OPERATION_S).call("POST", "/memberships", {"add": [{"user": name, "filter": f"chat/{name}"}]})


def expect_service(nodes: list[Node], onset: float, until: Callable[[], bool] = lambda: True) -> None:
    """Waits for three undisturbed rounds in a row, and continues while `until` is false."""
    streak, disturbed_s = 0, 0.0
    while streak < 3 or not until():
        began = time.monotonic()
        try:
            serve(nodes)
            check(time.monotonic() - began < OPERATION_S * len(nodes), "the round was slow")
            streak += 1
        except (Failure, OSError, packets.Closed) as error:
            streak, disturbed_s = 0, time.monotonic() - onset
            print(f"after {disturbed_s:.0f} s: {error!r}")
        check(time.monotonic() - onset < PATIENCE_S, f"{[it.name for it in nodes]} do not serve, or the fault is not settled")
        time.sleep(1)
    print(f"the last failure ended after {disturbed_s:.0f} s")


def expect_recovery(nodes: list[Node]) -> None:
    def has_recovered() -> bool:
        return all(it.is_ready() for it in nodes) and not faults(nodes[1])

    print(f"recovered {wait_until('the cluster recovers', PATIENCE_S, has_recovered, every=1):.0f} s after the repair")
    expect_service(nodes, time.monotonic())


def member(asked: Node, node: Node) -> dict:
    return next(it for it in asked.status()["members"] if it["name"] == node.name)


@pytest.mark.long
@pytest.mark.parametrize(("side", "place", "count"), [("inbound", 0, 3), ("inbound", 2, 3), ("inbound", 0, 5), ("outbound", 0, 3), ("outbound", 2, 3)])
def test_a_node_with_a_blocked_side_is_left_out(cluster, side, place):
    """The node at place 0 leads the control group."""
    victim = cluster.nodes[place]
    others = cluster.others(victim)
    links = [(it, victim) if side == "inbound" else (victim, it) for it in others]
    with cluster.network.dropping(*(dialling(*it) for it in links)):
        expect_service(others, time.monotonic(), until=lambda: member(others[0], victim)["state"] == "down")
        for link in links:
            expect_alarm(others[0], "link_broken", *link)
        # The node has restarted meanwhile, and must stay out.
        expect_service(others, time.monotonic())
        assert member(others[0], victim)["state"] == "down", "the node was accepted again"
        assert not victim.is_ready(), "the node accepts clients"
        expect_alarm(victim, "node_not_ready", victim)
    expect_recovery(cluster.nodes)


@pytest.mark.long
def test_a_node_with_a_wrong_advertised_address_stays_down(cluster):
    """Its seeds have its real address, so it can announce itself to itself."""
    *others, victim = cluster.nodes
    victim.stop()
    victim.arguments += ["--cluster-advertise", f"{victim.host}:1"]
    victim.start()
    expect_service(others, time.monotonic(), until=lambda: member(others[0], victim)["state"] == "down")
    expect_alarm(others[0], "link_broken", others[0], victim)
    incarnation = member(others[0], victim)["incarnation"]
    expect_service(others, time.monotonic())
    assert member(others[0], victim)["incarnation"] == incarnation, "the node was accepted again"


@pytest.mark.parametrize("fault", ["large_packets", *(pytest.param(it, marks=pytest.mark.long) for it in ("from_the_leader", "to_the_leader"))])
def test_one_broken_link_is_relayed(cluster, fault):
    leader, other, third = cluster.nodes
    link = (other, leader) if fault == "to_the_leader" else (leader, other)
    with cluster.network.dropping(*(large_between(*link) if fault == "large_packets" else [dialling(*link)])):
        expect_service(cluster.nodes, time.monotonic())
        expect_alarm(third, "link_relayed", *link)
        assert {kind for kind, _, _ in faults(third)} == {"link_relayed"}, "a node is blamed for the link"
    expect_recovery(cluster.nodes)


@pytest.mark.long
@pytest.mark.parametrize("place", [0, 2])
def test_a_node_that_loses_large_packets_on_all_links_is_left_out(cluster, place):
    victim = cluster.nodes[place]
    others = cluster.others(victim)
    with cluster.network.dropping(*(match for it in others for match in large_between(victim, it))):
        expect_service(others, time.monotonic(), until=lambda: not victim.is_ready())
        for node in others:
            expect_alarm(others[0], "link_broken", node, victim)
    expect_recovery(cluster.nodes)


@pytest.mark.long
def test_a_node_that_keeps_crashing_is_set_aside(cluster):
    victim, *others = cluster.nodes
    is_repaired = threading.Event()

    def crash() -> None:
        while not is_repaired.wait(CRASH_EVERY_S):
            victim.kill()
            victim.start()

    with ThreadPoolExecutor(1) as pool:
        crashing = pool.submit(crash)
        try:
            expect_alarm(others[0], "crash_loop", victim)
            wait_until("the node is set aside", PATIENCE_S, lambda: member(others[0], victim)["set_aside"], every=0.5)
            groups = others[0].replicas()
            wait_until("the others lead all groups", PATIENCE_S, lambda: others[0].leads() | others[1].leads() == groups, every=0.5)
            incarnations = set()
            while len(incarnations) < 3:
                serve(others)
                state = member(others[0], victim)
                incarnations.add(state["incarnation"])
                assert state["set_aside"], "a restart has returned the node to service"
                assert others[0].leads() | others[1].leads() == groups, "the node has got a leadership"
                time.sleep(1)
        finally:
            is_repaired.set()
        crashing.result()
    # The node is needed when another one fails, and must then return although its time is not over.
    others[1].kill()
    expect_service([victim, others[0]], time.monotonic())
    others[1].start()
    expect_recovery(cluster.nodes)
