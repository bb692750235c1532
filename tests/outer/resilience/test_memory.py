"""Three nodes of 512 MiB, whose clients and backends fill each kind of memory in turn, and then all at once.

No node may be killed, a light client must keep publishing and receiving, and the memory must come back. The suite needs root and cgroups.
The last test adds replicated state at its ceiling. The default tier has only the stalled subscribers.
"""

import contextlib
import itertools
import resource
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import packets
from kit import cgroups
from kit.cgroups import Cgroup
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from report import check, wait_until

from .memory_loads import Hogs

pytestmark = pytest.mark.default

LIMIT = 512 << 20
PARTITIONS = 8
PATIENCE_S = 120
CHECKPOINT_EVERY_S = 30
OPEN_FILES = 16_000
ACTIONS = ("defer", "drop", "refuse_connection", "refuse_subscription", "refuse_request", "close", "pause")


def actions(node: Node) -> dict[str, float]:
    metrics = node.api.metrics()
    return {it: metrics[f'magpie_memory_actions_total{{action="{it}"}}'] for it in ACTIONS}


@contextlib.contextmanager
def loaded(cluster: Cluster, groups: list[Cgroup], *expected: str) -> Iterator[Hogs]:
    """Runs a light client beside a load on the first node. That node must take the `expected` actions, and give its memory back afterwards."""
    node = cluster.nodes[0]
    before, used_before = actions(node), groups[0].used_bytes()
    for group in groups:
        group.peak_bytes = 0
    with contextlib.closing(Hogs(node, cluster.nodes[1])) as load, light_client(node):
        yield load
        wait_until(f"the node takes the actions {expected}", PATIENCE_S, lambda: all(actions(node)[it] > before[it] for it in expected), every=0.5)
    wait_until("the memory comes back", PATIENCE_S, lambda: groups[0].used_bytes() < used_before + LIMIT / 4)
    cgroups.check_within_limits(groups)
    taken = {action: int(count - before[action]) for action, count in actions(node).items() if count > before[action]}
    print(f"peaks of {[it.peak_bytes >> 20 for it in groups]} MiB, with {taken}")


@contextlib.contextmanager
def light_client(node: Node) -> Iterator[None]:
    """Publishes to itself at QoS 0 and 1. It must stay connected, lose nothing, and complete further rounds at the end of the block."""
    client, stop = Client(node.mqtt, "light"), threading.Event()
    client.subscribe("light/#", qos=1)

    def exchange(number: int) -> None:
        payload, qos = str(number).encode(), number % 2
        client.send(packets.publish(f"light/{number % 24}", payload, qos))
        received = {it.kind: it for it in (client.receive(seconds=PATIENCE_S) for _ in range(1 + qos))}
        check(packets.PUBLISH in received and received[packets.PUBLISH].payload == payload, f"message {number} is answered with {received}")
        if qos:
            check(received[packets.PUBACK].code == 0, f"message {number} is refused: {received}")
            client.send(packets.acknowledge(packets.PUBACK, received[packets.PUBLISH].packet_id))

    def run() -> None:
        for number in itertools.takewhile(lambda _: not stop.wait(0.1), itertools.count()):
            exchange(number)
        for number in range(10):
            exchange(number)

    with contextlib.closing(client), ThreadPoolExecutor(1) as pool:
        running = pool.submit(run)
        try:
            yield
        finally:
            stop.set()
        running.result()


@pytest.fixture(scope="module")
def cluster(magpie: Path) -> Cluster:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < OPEN_FILES:
        pytest.skip(f"it needs {OPEN_FILES} open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, OPEN_FILES), hard))
    # The default number of partitions, and time for a debug build to commit the large messages.
    settings: dict[str, object] = {"partitions": PARTITIONS, "session.publish_deadline": "60s"}
    # An absent node soon needs snapshots.
    return Cluster(magpie, defaults=CALM, settings=settings | {"cluster.log_hold": "0s", "cluster.log_retain": "5s"})


@pytest.fixture(scope="module", autouse=True)
def groups(cluster: Cluster) -> Iterator[list[Cgroup]]:
    """Runs the cluster."""
    with cgroups.limited(cluster, LIMIT) as groups:
        yield groups


def test_a_node_finds_its_limit(cluster: Cluster) -> None:
    for node in cluster.nodes:
        assert node.api.metric("magpie_memory_limit_bytes") == LIMIT
        assert 0 < node.api.metric("magpie_memory_used_bytes") < LIMIT / 2
    assert " MiB of 512 MiB (" in cluster.nodes[0].ctl("status").stdout
    assert [it["memory"]["limit_bytes"] for it in cluster.nodes[0].api.get("/resources")["nodes"]] == [LIMIT] * 3
    assert "memory_low" not in dict(cluster.nodes[0].alarms())


def test_stalled_subscribers_lose_only_qos_0(cluster: Cluster, groups: list[Cgroup]) -> None:
    """QoS 1 messages for a client that neither reads nor acknowledges wait in the log, and no client is closed or paused."""
    payloads = [number.to_bytes(2) * 50_000 for number in range(60)]
    before = actions(cluster.nodes[0])
    with loaded(cluster, groups, "drop", "defer") as load:
        [slow] = load.clients("slow", 1, properties=packets.session_expiry(60))
        slow.subscribe("slow/#", qos=1)
        load.stalled_subscribers()
        [publisher] = load.clients("publisher", 1)
        publisher.publish_all((("slow/one", it) for it in payloads), window=4)
        for payload in payloads:
            message = slow.receive(packets.PUBLISH, PATIENCE_S)
            assert message.payload == payload
            slow.send(packets.acknowledge(packets.PUBACK, message.packet_id))
        slow.disconnect()
    assert [actions(cluster.nodes[0])[it] for it in ("close", "pause")] == [before["close"], before["pause"]]
    assert cluster.nodes[0].api.metric("magpie_messages_dropped_total", reason="memory") > 0
    assert ("memory_shortage", None) in cluster.nodes[0].alarms()
    cluster.nodes[0].await_log("QoS 0 messages for slow clients were dropped", seconds=PATIENCE_S)


@pytest.mark.long
@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        (Hogs.stalled_subscribers_of_a_peer, ["drop"]),
        (Hogs.incomplete_packets, ["close"]),
        (Hogs.incomplete_connects, ["refuse_connection"]),
        (Hogs.large_publishes, ["pause"]),
        (Hogs.full_sockets, ["close"]),
        (Hogs.topic_aliases, ["pause", "close"]),
        (Hogs.subscriptions, ["refuse_subscription"]),
        (Hogs.http_bodies, ["refuse_request"]),
        (Hogs.http_responses, ["refuse_request"]),
        (Hogs.replays, ["close"]),
    ],
)
def test_one_kind(cluster: Cluster, groups: list[Cgroup], kind: Callable[[Hogs], None], expected: list[str]) -> None:
    with loaded(cluster, groups, *expected) as load:
        kind(load)


@pytest.mark.long
def test_all_at_once(cluster: Cluster, groups: list[Cgroup]) -> None:
    kinds = [Hogs.stalled_subscribers, Hogs.incomplete_packets, Hogs.http_bodies]
    kinds += [Hogs.stalled_subscribers_of_a_peer, Hogs.incomplete_connects, Hogs.large_publishes, Hogs.topic_aliases, Hogs.subscriptions]
    with loaded(cluster, groups, "drop", "refuse_request") as load, ThreadPoolExecutor(len(kinds)) as pool:
        running = [pool.submit(kind, load) for kind in kinds]
        wait_until("an alarm names the messages", PATIENCE_S, lambda: ("memory_low", "messages") in cluster.nodes[0].alarms(), every=0.2)
        for it in running:
            it.result()
    assert ("memory_low", "messages") not in cluster.nodes[0].alarms()


def retain_pictures(node: Node, numbers: Iterator[int], fill: bytes) -> int:
    """Retains pictures of 50 kB until all partitions refuse them, or the numbers end. Returns how many were accepted."""
    accepted = refused = 0
    with contextlib.closing(Client(node.mqtt, "camera", keep_alive_s=0)) as client:
        while refused < 200 and (batch := list(itertools.islice(numbers, 20))):
            client.send(b"".join(packets.publish(f"camera/{it}", fill * 50_000, 1, at, retain=True) for at, it in enumerate(batch, 1)), PATIENCE_S)
            for code in [client.receive(packets.PUBACK, PATIENCE_S).code for _ in batch]:
                assert code in (0, 0x97)
                accepted, refused = (accepted, refused + 1) if code else (accepted + 1, 0)
    return accepted


def retained_count(node: Node) -> int:
    return sum(group["holds"]["retained"] for group in node.status()["groups"] if group["holds"])


@pytest.mark.long
def test_at_the_ceiling(cluster: Cluster, groups: list[Cgroup]) -> None:
    """Retained pictures fill the state, transient loads follow, and a killed node catches up from snapshots. It leaves the cluster full."""
    first, second, last = cluster.nodes
    with light_client(first):
        stored = retain_pictures(second, itertools.count(), b"a")
    assert stored * 50_000 > LIMIT / 5
    assert first.status()["memory"]["state_bytes"] > stored * 50_000
    with loaded(cluster, groups, "drop", "close") as load:
        load.stalled_subscribers()
        load.incomplete_packets()

    last.kill()
    assert retain_pictures(second, iter(range(200)), b"b") == 200
    # The checkpoints that follow let the others purge what the node has missed.
    wait_until("the node is declared down", PATIENCE_S, lambda: "down" in [it["state"] for it in first.status()["members"]], every=1)
    time.sleep(CHECKPOINT_EVERY_S)
    with light_client(first):
        last.start()
        wait_until("the node catches up", PATIENCE_S, lambda: last.is_ready() and last.is_synced(), every=0.5)
    wait_until("a snapshot of each partition is logged", PATIENCE_S, lambda: last.log.read_text().count("snapshot installed") >= PARTITIONS)
    assert retained_count(last) == stored
    cgroups.check_within_limits(groups)
    print(f"{stored} pictures, and peaks of {[it.peak_bytes >> 20 for it in groups]} MiB")


@pytest.mark.long
def test_a_limit_that_the_container_cannot_see_applies_without_the_kernels_caches(magpie: Path, tmp_path: Path) -> None:
    with cgroups.cgroup("task", LIMIT) as task:
        if not task.is_version_1:
            pytest.skip("only cgroups of version 1 show the limits of hidden ancestors")
        container = Cgroup(task.directory / "container", True, LIMIT)
        container.directory.mkdir()
        single = Cluster(magpie, 1, CALM, {"partitions": 1})
        (node,) = single.nodes
        # Each failed lookup leaves an entry of about 200 bytes in the kernel's cache.
        lookups = f"python3 -c \"import os; [os.path.exists(f'{tmp_path}/{{it}}') for it in range(400_000)]\""
        hide = f'{lookups} && mount --bind {container.directory} {cgroups.MOUNT}/memory && exec "$@"'
        node.arguments = container.command(["unshare", "--mount", "--cgroup", "sh", "-c", hide, "sh", *node.arguments])
        try:
            with single:
                assert int((container.directory / "memory.kmem.usage_in_bytes").read_text()) > 50 << 20
                memory = node.status()["memory"]
                assert (memory["limit_bytes"], memory["kernel_bytes"] < 25 << 20) == (LIMIT, True)
        finally:
            container.directory.rmdir()
