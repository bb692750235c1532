"""Three nodes of 512 MiB, in which one client stores as much as they accept.

The cluster must refuse it, and no node may be killed. A node restarts at the ceiling, and a higher limit ends the refusals.
The data of release 0.6.0, which had no ceiling, is kept, and meets no refusal if it took under 70 % of the limit. With more data than its budget
allows, the upgraded node waits for the operator.
The suite needs root and cgroups. The simulation checks in the default tier what is refused, and that nothing is lost.
"""

import contextlib
import itertools
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

import packets
from kit import cgroups
from kit.cluster import CALM, Cluster
from kit.mqtt.blocking import Client
from report import wait_until
from storage.rolling import released

from . import memory_loads
from . import state_loads as loads
from .state_loads import BUDGET, LIMIT, PATIENCE_S, QUOTA_EXCEEDED, SETTINGS, Load, estimate, fill, shares

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]


@pytest.mark.parametrize(
    ("load", "part"),
    [
        (loads.retained, "retained"),
        (loads.tiny_retained, "retained"),
        (loads.long_topics, "queued"),
        (loads.backlog, "queued"),
        (loads.long_filters, "sessions"),
        (loads.short_filters, "sessions"),
        (loads.memberships, "memberships"),
    ],
)
def test_the_cluster_refuses_growth_until_its_limit_is_raised(magpie: Path, load: Load, part: str) -> None:
    cluster = Cluster(magpie, defaults=CALM, settings=SETTINGS)
    with cgroups.limited(cluster, LIMIT) as groups:
        first, _, last = cluster.nodes
        wait_until("the budgets are offered", PATIENCE_S, lambda: shares(first) == BUDGET)
        fill(load(first, "before"))
        assert 0.9 * BUDGET < estimate(first) < 1.1 * BUDGET
        assert {("memory_low", part), ("memory_refusals", None)} <= first.alarms()
        first.await_log("has used its share of memory_max")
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
        wait_until("the shares rise", PATIENCE_S, lambda: shares(first) > 2.9 * BUDGET)
        wait_until("the alarm ends", PATIENCE_S, lambda: "memory_low" not in dict(first.alarms()), every=0.5)
        rounds = load(first, "after")
        wait_until("the refusals end", 10, lambda: QUOTA_EXCEEDED not in next(rounds))


def test_hanging_sinks_fit_beside_a_full_state(magpie: Path) -> None:
    cluster = Cluster(magpie, 1, defaults=CALM, settings=SETTINGS)
    with cgroups.limited(cluster, LIMIT), contextlib.closing(memory_loads.Hogs(node := cluster.nodes[0], node)) as load:
        node.await_log("offering memory", seconds=PATIENCE_S)
        fill(loads.retained(node, "pictures"))
        load.hanging_sinks()
        node.kill()
        node.start()
        cluster.wait_ready(PATIENCE_S)
        failures = [f'magpie_sink_failures_total{{sink="hanging-{it}"}}' for it in range(memory_loads.SINKS)]
        wait_until("a request of each sink times out", PATIENCE_S, lambda: all(map(node.api.metrics().get, failures)), every=1)


def test_a_small_replacement_copies_only_what_fits(magpie: Path) -> None:
    cluster = Cluster(magpie, defaults=CALM, settings=SETTINGS)
    with cgroups.limited(cluster, 4 * LIMIT) as groups:
        first, _, last = cluster.nodes
        assert all(it == {0} for it in itertools.islice(loads.retained(first, "pictures"), 400))
        last.stop()
        shutil.rmtree(last.directory)
        groups[2].set_limit(LIMIT)
        groups[2].peak_bytes = 0
        last.start()
        wait_until("an alarm names the missing replicas", PATIENCE_S, lambda: ("memory_low", "replicas") in first.alarms(), every=1)
        wait_until("the others are copied", PATIENCE_S, lambda: BUDGET / 2 < estimate(last) < 1.2 * BUDGET, every=1)
        assert any(f"{last.name}, which has the least" in it["text"] for it in first.api.alarms())
        cgroups.check_within_limits(groups)

        last.stop()
        groups[2].set_limit(4 * LIMIT)
        last.start()
        wait_until("it has all data", PATIENCE_S, lambda: last.is_ready() and estimate(last) > 0.95 * estimate(first), every=1)


def test_the_limit_of_the_cgroup_overrides_a_higher_setting(magpie: Path) -> None:
    cluster = Cluster(magpie, 1, settings={"memory_max": "4GiB", "partitions": 130})
    with cgroups.limited(cluster, LIMIT):
        [node] = cluster.nodes
        assert node.api.metric("magpie_memory_limit_bytes") == LIMIT
        node.await_log("too low for a replica of each partition")


@contextlib.contextmanager
def without_ceiling(magpie: Path, limit_bytes: int) -> Iterator[tuple[Cluster, cgroups.Cgroup]]:
    """One node holds as many replicas as each of three."""
    cluster = Cluster(magpie, 1, defaults=CALM, settings=SETTINGS)
    cluster.nodes[0].run_by(released.binary("0.6.0") or pytest.skip(released.MISSING), {})
    with cgroups.limited(cluster, limit_bytes) as [group]:
        yield cluster, group


def replace_binary(cluster: Cluster, group: cgroups.Cgroup) -> None:
    [node] = cluster.nodes
    node.stop()
    node.run_by(cluster.magpie, {})
    group.peak_bytes = 0
    group.set_limit(LIMIT)
    node.start()


def await_budget(cluster: Cluster, group: cgroups.Cgroup) -> None:
    [node] = cluster.nodes
    cluster.wait_ready(PATIENCE_S)
    node.await_log("offering memory", seconds=PATIENCE_S)
    # The partitions report their uses, and then commit their shares.
    time.sleep(5)
    print(f"{estimate(node) / 2**20:.0f} MiB are estimated, and the node uses {group.used_bytes() >> 20} MiB")


@pytest.mark.parametrize("load", [loads.retained, loads.tiny_retained, loads.long_topics, loads.backlog, loads.long_filters, loads.short_filters, loads.memberships])
def test_data_under_70_percent_of_the_limit_meets_no_refusal(magpie: Path, load: Load) -> None:
    with without_ceiling(magpie, LIMIT) as (cluster, group):
        [node] = cluster.nodes
        for codes in load(node, "before"):
            # A limit of that release may come first.
            if QUOTA_EXCEEDED in codes or group.used_bytes() >= 0.69 * LIMIT:
                break
        replace_binary(cluster, group)
        await_budget(cluster, group)
        for _ in itertools.islice(load(node, "after"), 10):
            assert node.api.metric("magpie_memory_refusals_total") == 0


def test_data_above_the_ceiling_is_kept(magpie: Path) -> None:
    with without_ceiling(magpie, 2 * LIMIT) as (cluster, group):
        [node] = cluster.nodes
        assert all(it == {0} for it in itertools.islice(loads.retained(node, "before"), 200))
        replace_binary(cluster, group)
        wait_until("the node waits for the operator", PATIENCE_S, lambda: "memory_max" in node.readiness()[1])
        assert not node.is_ready()
        node.ctl("upgrade")
        await_budget(cluster, group)
        assert estimate(node) > 1.4 * BUDGET
        assert node.api.metric("magpie_retained_messages") == 200 * 24
        assert ("memory_low", "retained") in node.alarms()
        assert next(loads.retained(node, "after")) == {QUOTA_EXCEEDED}
