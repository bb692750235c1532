"""Faults that the simulation does not have: a bug that panics, a replica whose memory is wrong, and CONNECTs of one client on all nodes at once."""

import contextlib
import itertools
import time
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest

import packets
from kit.cluster import CALM, Cluster, Node
from kit.load import Load
from kit.mqtt.blocking import Client
from report import Failure, wait_until

pytestmark = pytest.mark.debug

# The exit codes of a node that has met a bug, and of one whose data directory must not be used again.
BUG = 70
FENCED = 71
CONNECTION_POINTS = ("read", "answer.attached", "answer.published", "deliver", "send.publish", "detach")
SHARED_POINTS = ("stream.batched", "log.written")
RACES = 12


def resume(node: Node, client_id: str) -> Client:
    return Client(node.mqtt, client_id, 4, seconds=12, clean=False)


def talk(node: Node, client_id: str) -> None:
    """A client connects, publishes to itself, gets that message, and disconnects."""
    with contextlib.closing(resume(node, client_id)) as client:
        client.subscribe(f"panic/{client_id}", qos=1)
        client.send(packets.publish(f"panic/{client_id}", b"hello", 1, version=4))
        received = {it.kind: it for it in (client.receive(seconds=12), client.receive(seconds=12))}
        if set(received) != {packets.PUBLISH, packets.PUBACK}:
            raise Failure(f"{client_id} got {received}")
        client.answer(received[packets.PUBLISH])
        client.disconnect()


def provoke(node: Node, point: str, client_id: str) -> None:
    def is_hit() -> str:
        # The node may not have seen the armed point yet, so the client tries again.
        with contextlib.suppress(packets.Closed, TimeoutError, Failure):
            talk(node, client_id)
        return node.hit_point()

    about = client_id if point in CONNECTION_POINTS else "panic/"
    node.arm(f"{point} {about.encode().hex()} 1 panic")
    wait_until(f"{point} is hit", 30, is_hit, every=0.1)
    node.disarm()


def test_a_panic_ends_the_node_and_loses_no_message(magpie):
    # Otherwise the node would be set aside for its crashes, and close the client that checks it.
    with Cluster(magpie, settings={"cluster.slow_after": "0s"}).with_fail_points() as cluster:
        bad, *others = cluster.nodes
        load = Load(others, pause_s=0.05)
        load.restarting.update(others)
        offline = resume(others[0], "offline")
        offline.subscribe(f"{load.topic}/#", qos=1)
        offline.disconnect()
        with load:
            for number, point in enumerate((*CONNECTION_POINTS, *SHARED_POINTS)):
                provoke(bad, point, f"unlucky-{number}")
                assert bad.process.wait(5) == BUG, f"{point}:\n{bad.log_tail()}"
                bad.await_log(f"fail point {point}")
                bad.start()
                cluster.wait_ready()
                talk(bad, f"unlucky-{number}-after")
        missing = set(itertools.chain(*load.acknowledged))
        offline = resume(bad, "offline")
        while missing:
            message = offline.require(packets.PUBLISH, 15)
            offline.answer(message)
            missing.discard(message.payload)
        print(load.summary())


def test_a_node_whose_replicas_differ_stops_for_good(magpie):
    with Cluster(magpie).with_fail_points() as cluster:
        wrong, *others = cluster.nodes

        def are_equal(node: Node) -> bool:
            return all((it["compared"] or {}).get("equal") for it in node.status()["groups"] if it["group"] != "control")

        def has_ended() -> bool:
            # Replicas are compared only after a change.
            talk(others[0], "before")
            return wrong.process.poll() is not None

        wait_until("all replicas are compared", 60, lambda: all(map(are_equal, cluster.nodes)))
        wrong.arm("digest - 1 lie")
        wait_until("the wrong node ends", 60, has_ended, every=0.5)
        assert wrong.process.returncode == FENCED, wrong.log_tail()
        assert "differs from those of the other nodes" in wrong.log_tail()
        wrong.disarm()
        wrong.start()
        assert wrong.process.wait(20) == FENCED, "it has started again"
        wait_until("the others are ready", 10, lambda: all(node.is_ready() for node in others))
        talk(others[0], "after")


def race(nodes: list[Node], random: Random) -> None:
    """Four connections of one client begin within 60 ms, and acknowledge nothing. At most one may stay."""
    def attempt(node: Node) -> Client | None:
        try:
            return resume(node, "racing")
        except (packets.Closed, TimeoutError):
            return None

    with ThreadPoolExecutor(4) as pool:
        attempts = []
        for node in random.sample(nodes * 2, 4):
            attempts.append(pool.submit(attempt, node))
            time.sleep(random.uniform(0, 0.02))
    clients = [client for it in attempts if (client := it.result())]
    assert all(client.connack.is_session_present for client in clients)
    time.sleep(0.3)
    wait_until("at most one connection is left", 10, lambda: sum(client.until_closed(0.2)[0] is None for client in clients) <= 1)
    for client in clients:
        client.close()


def test_racing_connects_leave_one_connection_and_repeat_no_message(magpie, random):
    with Cluster(magpie, defaults=CALM) as cluster:
        first = resume(cluster.nodes[0], "racing")
        first.subscribe("racing/inbox", qos=2)
        first.disconnect()
        publisher = Client(cluster.nodes[1].mqtt, "publisher", 4)
        payloads = [str(number).encode() for number in range(RACES)]
        for payload in payloads:
            publisher.publish_fully("racing/inbox", payload, 2)
            race(cluster.nodes, random)
        last = resume(cluster.nodes[2], "racing")
        assert last.connack.is_session_present
        publisher.publish_fully("racing/inbox", b"last", 2)
        received, unreleased = [], set()
        while b"last" not in received or unreleased:
            packet = last.receive(seconds=20)
            if packet.kind == packets.PUBREL:
                unreleased.discard(packet.packet_id)
            elif packet.packet_id not in unreleased:
                unreleased.add(packet.packet_id)
                received.append(packet.payload)
            last.answer(packet)
        assert received == [*payloads, b"last"]
