"""Nodes of 512 MiB, with data that an estimate of memory could miss, and with an estimate that is wrong on purpose.

No node may be killed. The backstop must lower a node's budget if an estimate is too low, and only then. The suite needs root and cgroups.
"""

import contextlib
import itertools
import resource
import time
from pathlib import Path

import pytest

import packets
from kit import cgroups
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until

from . import state_loads as loads
from .memory_loads import Hogs
from .state_loads import BUDGET, LIMIT, PATIENCE_S, QUOTA_EXCEEDED, SETTINGS, estimate, fill, shares

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

LOWERED = "offering less memory"


def await_budget(node: Node) -> None:
    wait_until("the budgets are offered", PATIENCE_S, lambda: shares(node) == BUDGET)


def lowered_nodes(node: Node) -> set[str]:
    return {it["node"] for it in node.api.alarms() if it.get("subject") == "budget"}


def assert_estimates_sufficed(cluster: Cluster, groups: list[cgroups.Cgroup]) -> None:
    print(f"{estimate(cluster.nodes[0]) / 2**20:.0f} MiB are estimated, and the peaks are {[it.peak_bytes >> 20 for it in groups]} MiB")
    assert not [node.name for node in cluster.nodes if LOWERED in node.log.read_text()]


@pytest.mark.parametrize(("nodes", "count"), [(1, 200), (3, 400)])
def test_a_client_stalls_in_many_share_groups(magpie: Path, nodes: int, count: int) -> None:
    """Another client's group must get every message meanwhile."""
    messages, window = 40_000, 200
    cluster = Cluster(magpie, nodes, defaults=CALM, settings=SETTINGS)
    with cgroups.limited(cluster, LIMIT) as groups, contextlib.closing(Hogs(node := cluster.nodes[0], node)) as load:
        await_budget(node)
        stalled, worker, publisher = load.clients("client", 3)
        for number in range(count):
            stalled.subscribe(f"$share/stalled-{number}/jobs/#", qos=1)
        worker.subscribe("$share/working/jobs/#", qos=1)
        for first in range(0, messages, window):
            topics = [f"jobs/{it}" for it in range(first, first + window)]
            publisher.publish_all(((it, b"x") for it in topics), window=window)
            received = [worker.receive(packets.PUBLISH, PATIENCE_S) for _ in topics]
            worker.send(b"".join(packets.acknowledge(packets.PUBACK, it.packet_id) for it in received))
            assert sorted(it.topic for it in received) == sorted(topics)
        assert_estimates_sufficed(cluster, groups)
        assert max(it.peak_bytes for it in groups) < LIMIT / 2


def test_deep_filters_count_for_each_level(magpie: Path) -> None:
    cluster = Cluster(magpie, 1, defaults=CALM, settings=SETTINGS)
    with cgroups.limited(cluster, LIMIT) as groups:
        await_budget(node := cluster.nodes[0])
        fill(loads.deep_filters(node, "deep"))
        assert 0.9 * BUDGET < estimate(node) < 1.1 * BUDGET
        assert_estimates_sufficed(cluster, groups)


@pytest.mark.parametrize("nodes", [1, 3])
def test_messages_with_huge_topics_are_stored_and_delivered(magpie: Path, nodes: int) -> None:
    cluster = Cluster(magpie, nodes, defaults=CALM, settings=SETTINGS)
    with cgroups.limited(cluster, LIMIT) as groups:
        await_budget(node := cluster.nodes[0])
        fill(loads.huge_topics(node, "huge"))

        def total(name: str) -> int:
            return int(cluster.metric(name))

        wait_until("the log is trimmed", PATIENCE_S, lambda: total("magpie_messages_young") == 0 < total("magpie_messages_kept"), every=1)
        kept = total("magpie_messages_kept")
        assert kept * loads.HUGE_TOPIC_BYTES > BUDGET / 3
        cluster.crash()
        with contextlib.closing(Client(node.mqtt, "huge", keep_alive_s=0, clean=False, properties=packets.session_expiry(3600))) as client:
            topics = set()
            while len(topics) < kept:
                message = client.receive(packets.PUBLISH, PATIENCE_S)
                topics.add(message.topic[-10:])
                client.send(packets.acknowledge(packets.PUBACK, message.packet_id))
            wait_until("the messages are deleted", PATIENCE_S, lambda: estimate(node) < BUDGET / 10, every=1)
        assert_estimates_sufficed(cluster, groups)
        assert max(it.peak_bytes for it in groups) < 0.7 * LIMIT


def test_an_estimate_that_is_ten_times_too_low_causes_refusals(magpie: Path) -> None:
    cluster = Cluster(magpie, defaults=CALM, settings=SETTINGS).with_fail_points()
    for node in cluster.nodes:
        node.arm("memory.retained - 1 lie")
    with cgroups.limited(cluster, LIMIT) as groups:
        first, _, last = cluster.nodes
        await_budget(first)
        rounds = itertools.count()
        fill(codes for codes, _ in zip(loads.retained(first, "pictures"), rounds))
        print(f"{estimate(first) / 2**20:.0f} MiB are estimated, and the peaks are {[it.peak_bytes >> 20 for it in groups]} MiB")
        assert estimate(first) < BUDGET / 3
        assert cluster.metric("magpie_retained_bytes") > BUDGET
        assert ("memory_refusals", None) in first.alarms()
        with contextlib.closing(Client(last.mqtt, "light")) as light:
            light.publish_all([("light", b"hello")], window=1)

        # The offer of a node that is down remains, and the others name it.
        name = min(lowered_nodes(first))
        [lowered] = [it for it in cluster.nodes if it.name == name]
        other = cluster.others(lowered)[0]
        lowered.kill()
        assert name in lowered_nodes(other)
        lowered.start()
        cluster.wait_ready(PATIENCE_S)

        with contextlib.closing(Client(other.mqtt, "cleaner")) as cleaner:
            for number in range(next(rounds) * loads.PICTURES_PER_ROUND):
                cleaner.send(packets.publish(f"pictures/{number}", b"", retain=True))
            wait_until("the pictures are deleted", PATIENCE_S, lambda: cluster.metric("magpie_retained_bytes") == 0, every=1)
        wait_until("the budgets return", PATIENCE_S, lambda: not lowered_nodes(other) and shares(other) == BUDGET, every=1)
        assert next(loads.retained(other, "again")) == {0}


def test_a_healthy_node_refuses_nothing_below_its_ceiling(magpie: Path) -> None:
    """Thousands of devices reconnect at once, and stalled subscribers take the use beyond 70 % of the limit."""
    devices = 4000
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 2 * devices:
        pytest.skip(f"it needs {2 * devices} open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * devices), hard))
    cluster = Cluster(magpie, 1, defaults=CALM, settings=SETTINGS)
    with cgroups.limited(cluster, LIMIT) as groups:
        await_budget(node := cluster.nodes[0])
        pictures = loads.retained(node, "pictures")
        while estimate(node) < 0.75 * BUDGET:
            assert all(it == {0} for it in itertools.islice(pictures, 5))
        with contextlib.closing(Hogs(node, node)) as stalled:
            for storm in range(3):
                with contextlib.closing(Hogs(node, node)) as load:
                    load.reconnect_storm(devices)
                    if storm == 0:
                        stalled.stalled_subscribers()
                    assert next(pictures) == {0}
        # The memory of the closed connections must not seem to last.
        time.sleep(5)
        assert QUOTA_EXCEEDED not in next(pictures)
        assert groups[0].peak_bytes > 0.7 * LIMIT
        assert node.api.metric("magpie_memory_refusals_total") == 0
        assert_estimates_sufficed(cluster, groups)
