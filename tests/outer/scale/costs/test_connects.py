"""A member's connect with its chat list: the messages between nodes, the CPU time, and the round trips."""

import time
from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

from kit.chats import ask, device
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until
from scale.costs.lockstep import round_trips
from scale.costs.tap import Message, Tap, fields

pytestmark = pytest.mark.release

CHATS = 50
USERS = [f"u{number}" for number in range(40)]
HEARTBEAT_S = 1
# As on a busy node, one route covers all chats.
SETTINGS = {"cluster.membership_routes_max": 2, "cluster.heartbeat": f"{HEARTBEAT_S}s"}
# The numbers of `HeartbeatsRequest.heartbeats` and of the field of a read round.
HEARTBEATS = 1
VOTES = 2
CPU_PASSES = 5
# Background work can delay an operation by a hop, so the lowest count holds.
ATTEMPTS = 4


def test_a_connect_takes_few_messages_between_nodes(magpie, record):
    partitions = 32
    cluster = Cluster(magpie, 5, settings=SETTINGS | {"partitions": partitions}).with_chats()
    with Tap(cluster) as tap, cluster:
        devices = prepare(cluster, partitions, USERS)
        began = time.monotonic()
        with tap.recording() as recorded:
            devices += connect_all(cluster)
        intervals = (time.monotonic() - began) // HEARTBEAT_S + 1
    methods = Counter(it.method.rpartition("/")[2] for it in recorded if is_query(it))
    print(", ".join(f"{method} {count / len(USERS):.1f}" for method, count in methods.most_common()))
    others = len(cluster.nodes) - 1
    name = f"gRPC messages for a connect with its list of {CHATS} chats, without replication: 5 nodes, 32 partitions"
    record(name, methods.total() / len(USERS), at_most=16 * others)
    # Each group has two followers. Each node also renews its lease, by a read of the control group.
    idle = 2 * partitions + others * (1 + len(cluster.nodes))
    extra = max(0, sum(map(heartbeats_in, recorded)) - idle * intervals)
    record("group heartbeats for that connect, beyond those of an idle cluster", extra / len(USERS), at_most=0)


@pytest.mark.timeout(900)
def test_connects_list_the_chats_on_eight_nodes(magpie, record):
    with Cluster(magpie, 8, settings=SETTINGS | {"partitions": 64}).with_chats() as cluster:
        devices = prepare(cluster, 64, USERS)
        before = cluster.cpu_s()
        time.sleep(2 * HEARTBEAT_S)
        idle = (cluster.cpu_s() - before) / (2 * HEARTBEAT_S)
        began = time.monotonic()
        before = cluster.cpu_s()
        for shift in range(CPU_PASSES):
            devices += connect_all(cluster, shift)
        used = cluster.cpu_s() - before - idle * (time.monotonic() - began)
    record("CPU of that connect: 8 nodes, 64 partitions", 1000 * used / (CPU_PASSES * len(USERS)), "ms")


def test_operations_take_few_round_trips_in_sequence(magpie, record):
    """On a node that has all replicas, and leads none."""
    cluster = Cluster(magpie, settings=SETTINGS | {"partitions": 2}).with_chats()
    with Tap(cluster) as tap, cluster:
        users = USERS[:ATTEMPTS]
        devices = prepare(cluster, 2, users)
        node = next(it for it in cluster.nodes if not led_by(it))
        operations: list[tuple[str, int, Callable[[str], object]]] = [
            ("a member's CONNECT", 4, lambda user: devices.append(device(node, user))),
            ("its list", 2, lambda _: read_list(devices[-1])),
            ("a new persistent device", 6, lambda user: devices.append(device(node, user, f"{user}-tablet", clean=False))),
            ("a join", 5, lambda user: node.api.join([(f"friend-of-{user}", f"chat/{user}-0")])),
        ]
        for name, goal, operation in operations:
            count = min(round_trips(tap, partial(operation, user)) for user in users)
            assert count > 0 and not led_by(node), f"{name} was not measured across nodes"
            record(f"round trips in sequence: {name}", count, at_most=goal)


def prepare(cluster: Cluster, partitions: int, users: list[str]) -> list[Client]:
    """Gives each user unread chats of its own. Returns devices that keep the covering routes."""

    def is_settled() -> bool:
        counts = [led_by(it) for it in cluster.nodes]
        return max(counts) - min(counts) <= 1 and all(it.is_synced() for it in cluster.nodes)

    def is_backfilled() -> bool:
        return sum(it.log.read_text().count("backfill complete") for it in cluster.nodes) >= partitions

    first = cluster.nodes[0]
    first.api.keep_history()
    wait_until("the replicas and leaders settle", 120, is_settled, every=0.5)
    # The first membership starts the backfill. Until it ends, each join goes to all partitions.
    add(first, [("first", "chat/first")])
    wait_until("the backfill ends", 120, is_backfilled, every=0.5)
    memberships = [(user, f"chat/{user}-{number}") for user in [*users, "early", "late"] for number in range(CHATS)]
    add(first, memberships)
    backend = device(first, "backend")
    backend.publish_all((chat, b"hello") for _, chat in memberships)
    devices = [connect(node, user) for node in cluster.nodes for user in ("early", "late")]
    return [backend, *devices]


def add(node: Node, memberships: list[tuple[str, str]]) -> None:
    """Adds memberships without the permission to publish. It retries after status 503."""

    def is_added(changes: list[dict[str, str]]) -> bool:
        response = node.api.attempt("POST", "/memberships", {"add": changes})
        if response.status == 503:
            return False
        assert response.status == 200 and not response.json["refused"], response.text[:1000]
        return True

    changes = [{"user": user, "filter": chat} for user, chat in memberships]
    for at in range(0, len(changes), 1000):
        wait_until("the memberships are added", 60, partial(is_added, changes[at:at + 1000]), every=0.1)


def connect_all(cluster: Cluster, shift: int = 0) -> list[Client]:
    """One at a time, so that they share nothing."""
    return [connect(cluster.nodes[at % len(cluster.nodes)], user) for at, user in enumerate(USERS, shift)]


def connect(node: Node, user: str) -> Client:
    client = device(node, user, f"{user}-{node.name}")
    read_list(client)
    return client


def read_list(client: Client) -> None:
    answer = ask(client)
    assert [it["unread"] for it in answer.get("chats", [])] == [1] * CHATS, f"a wrong list: {answer}"


def led_by(node: Node) -> int:
    return len(node.leads() - {"control"})


def is_query(message: Message) -> bool:
    """Read rounds count, although they use the streams of the heartbeats. Pings do not."""
    if message.method.endswith("/StreamHeartbeats"):
        return VOTES in fields(message.body)
    return message.method.startswith("/magpie.cluster.")


def heartbeats_in(message: Message) -> int:
    if message.is_request and message.method.endswith("/StreamHeartbeats"):
        return len(fields(message.body)[HEARTBEATS])
    return message.is_request and message.method.endswith("Raft/Append")
