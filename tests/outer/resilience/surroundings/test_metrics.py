"""What nodes tell monitoring: from the first scrape on, and when partitions move."""

import re
import time
from dataclasses import replace

import pytest

from kit import ROOT, webhook
from kit.cluster import Cluster, Node, free_ports
from report import wait_until

pytestmark = pytest.mark.release

OPERATIONS = ROOT / "docs/guides/monitoring.md"
COUNTER = re.compile(r"(magpie_\w+_total)(?:\{([^}]*)\})?")
SAMPLE = re.compile(r'(\w+)(?:\{(.*)\})? (\S+)')
LABEL = re.compile(r'(\w+)="([^"]*)"')
# A partition's leader tells of its messages when it first looks after them.
TENDED_WITHIN_S = 15
SYNCS = "magpie_log_fsync_seconds"


def scrape(node):
    """Returns the types of the metrics, and the samples as name, labels and value. It needs no token, and fails on a malformed line."""
    response = replace(node.api, token=None, seconds=3).request("GET", "/metrics")
    assert response.status == 200
    types, samples = {}, []
    for line in response.text.splitlines():
        if line.startswith("# TYPE "):
            name, kind = line.split()[2:]
            assert name not in types, f"the type of {name} stands there twice"
            types[name] = kind
        elif line and not line.startswith("#"):
            name, labels, value = SAMPLE.fullmatch(line).groups()
            samples.append((name, dict(LABEL.findall(labels or "")), float(value)))
    return types, samples


def test_every_counter_of_the_manual_exists_from_the_start(magpie):
    """An alert on an increase misses a counter that begins with its first event."""
    named = COUNTER.findall(OPERATIONS.read_text())
    assert len(named) > 20, f"only {len(named)} counters in the manual"
    with webhook.receiving(lambda _: 200) as url, Cluster(magpie, 1) as cluster:
        node = cluster.nodes[0]
        # The counters of a sink begin with the sink.
        node.ctl("sink", "add", "idle", "--filter", "none", "--url", url)
        until = time.monotonic() + TENDED_WITHIN_S
        while (absent := without_sample(named, node)) and time.monotonic() < until:
            time.sleep(0.5)
        types, samples = scrape(node)
    assert not absent, f"not there from the start: {', '.join(absent)}"
    assert types.get(SYNCS) == "histogram", f"{SYNCS} is {types.get(SYNCS)}"
    buckets = [value for name, _, value in samples if name == f"{SYNCS}_bucket"]
    count = next(value for name, _, value in samples if name == f"{SYNCS}_count")
    assert buckets == sorted(buckets) and buckets[-1] == count > 0, f"buckets {buckets} of {count}"
    families = {re.sub("_(bucket|sum|count)$", "", name) if name not in types else name for name, _, _ in samples}
    assert families <= set(types), f"without a type: {families - set(types)}"
    print(f"{len(named)} counters")


def without_sample(named, node):
    """Which of these counters a node does not tell."""
    _, samples = scrape(node)
    absent = set()
    for name, labels in named:
        wanted = dict(LABEL.findall(labels))
        if not any(name == told and wanted.items() <= has.items() for told, has, _ in samples):
            absent.add(f"{name}{{{labels}}}" if labels else name)
    return sorted(absent)


def test_the_series_of_a_partition_end_when_it_moves_away(magpie):
    """A second node takes half of the partitions."""
    flags = ("--replication-factor", "1")
    with Cluster(magpie, 1, flags=flags) as cluster:
        first = cluster.nodes[0]
        base = free_ports(3)
        second = Node("node2", magpie, cluster.home, base, base + 1, base + 2, f"{first.host}:{first.cluster}", flags)
        before = first.replicas()
        told = {labels["group"] for _, labels, _ in scrape(first)[1] if "group" in labels}
        assert told == before and len(before) == 9, f"metrics of {sorted(told)}, replicas of {sorted(before)}"
        cluster.nodes.append(second)
        second.start()
        wait_until("partitions on the second node", 40, lambda: second.is_ready() and len(first.replicas()) <= 5)
        told = {labels["group"] for _, labels, _ in scrape(first)[1] if "group" in labels}
        assert told == first.replicas(), f"metrics of {sorted(told)}, but replicas of {sorted(first.replicas())}"
        assert cluster.metric("magpie_raft_leading") == 9
    print(f"{len(before) - len(told)} moved")
