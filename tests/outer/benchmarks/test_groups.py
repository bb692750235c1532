"""Measures group memberships at scale, on three nodes."""

import contextlib
import statistics
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import packets
from kit.chats import device
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client

pytestmark = pytest.mark.timeout(0)

BATCH = 1000
# Long enough for checkpoints to be written, and for freed memory to return to the system.
SETTLE_S = 15


@contextlib.contextmanager
def started(magpie: Path) -> Iterator[Cluster]:
    """Three nodes that accept tokens, with an ACL that denies by default."""
    with Cluster(magpie).with_chats().configure({"cluster.chats": False}) as cluster:
        post(cluster.nodes[0], "/acl", {"effect": "allow", "action": "subscribe", "who": "everybody", "pattern": "inbox/%u"})
        yield cluster


def post(node: Node, path: str, body: dict[str, Any]) -> Any:
    """Retries after status 503, for up to a minute."""
    deadline = time.monotonic() + 60
    while (response := node.api.attempt("POST", path, body)).status == 503 and time.monotonic() < deadline:
        time.sleep(0.1)
    assert 200 <= response.status < 300, f"POST {path}: {response.status} {response.text}"
    return response.json


def add(node: Node, memberships: Sequence[tuple[str, str]]) -> float:
    """Adds them one request at a time, and returns the seconds that it took."""
    began = time.monotonic()
    for at in range(0, len(memberships), BATCH):
        report = post(node, "/memberships", {"add": [{"user": user, "filter": group} for user, group in memberships[at:at + BATCH]]})
        assert not report["refused"], f"refused: {report['refused'][:1]}"
    return time.monotonic() - began


def connect(node: Node, user: str, client: str) -> Client:
    return device(node, user, client, 5, clean=False, properties=packets.session_expiry(3600))


def test_connect_of_a_user_in_many_groups(magpie, parameter):
    """The time to CONNACK for a user in many groups, with a new and with a resumed session."""
    groups = parameter("groups", 5000)
    with started(magpie) as cluster:
        for user, suffix in (("exact", ""), ("wildcard", "/#")):
            add(cluster.nodes[0], [(user, f"{user}/{number}{suffix}") for number in range(groups)])
            for kind in ("new", "resumed"):
                times = []
                for number in range(3):
                    began = time.monotonic()
                    # A resumed session moves to another node.
                    client = connect(cluster.nodes[(number + (kind == "resumed")) % 3], user, f"{user}-{number}")
                    times.append(time.monotonic() - began)
                    payload = f"{kind} {number}"
                    post(cluster.nodes[0], "/publish", {"topic": f"{user}/{groups - 1}", "payload": payload, "qos": 1})
                    while client.receive(packets.PUBLISH).payload != payload.encode():
                        pass
                    client.close(in_order=True)
                print(f"{groups} {user} filters, {kind} session: median {statistics.median(times):.3f} s, at most {max(times):.3f} s")


def test_large_group_of_offline_members(magpie, parameter):
    """The time to build a large group whose members have offline sessions, and the bytes that one message to it adds to the log."""
    members = parameter("members", 100_000)
    sessions = min(parameter("sessions", 20_000), members)
    with started(magpie) as cluster:
        node = cluster.nodes[0]
        with ThreadPoolExecutor(32) as pool:
            list(pool.map(lambda number: connect(cluster.nodes[number % 3], f"u{number}", f"d{number}").close(in_order=True), range(sessions)))
        seconds = add(node, [(f"u{number}", "large/#") for number in range(members)])
        time.sleep(3)
        messages, before = 100, node.api.metric("magpie_log_written_bytes_total")
        for number in range(messages):
            post(node, "/publish", {"topic": "large/text", "payload": f"message {number}", "qos": 1})
        written = (node.api.metric("magpie_log_written_bytes_total") - before) / messages
        client = connect(node, f"u{sessions - 1}", f"d{sessions - 1}")
        assert client.receive(packets.PUBLISH).payload == b"message 0", "an offline member misses the first message"
        client.close()
    print(f"{members} members, {sessions} of them with a session, in {seconds:.1f} s; {written:.0f} bytes of log per message and replica")


def test_memory_per_membership(magpie, parameter):
    """A node's resident memory per membership, without sessions. Each user is in ten groups, and each group has 100 members."""
    count = parameter("memberships", 1_000_000)
    for kind, suffix in (("exact", ""), ("wildcard", "/#")):
        with started(magpie) as cluster:
            node = cluster.nodes[0]
            before = node.api.metric("process_resident_memory_bytes")
            seconds = add(node, [(f"user-{number // 10}", f"chat/g/{number % max(count // 100, 10)}{suffix}") for number in range(count)])
            time.sleep(SETTLE_S)
            stored = cluster.metric("magpie_memberships")
            assert stored == count, f"magpie_memberships is {stored}, not {count}"
            per_membership = (node.api.metric("process_resident_memory_bytes") - before) / count
            print(f"{count} memberships with {kind} filters: {per_membership:.0f} bytes each, added in {seconds:.1f} s")
