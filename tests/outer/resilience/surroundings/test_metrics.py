"""What nodes tell monitoring: from the first scrape on, and when partitions move."""

import re
import subprocess
import time
from pathlib import Path

from kit import webhook
from nodes import Cluster, Node, free_ports, http
from report import check, wait_until

OPERATIONS = Path(__file__).parents[2] / "docs" / "guides" / "monitoring.md"
COUNTER = re.compile(r"(magpie_\w+_total)(?:\{([^}]*)\})?")
SAMPLE = re.compile(r'(\w+)(?:\{(.*)\})? (\S+)')
LABEL = re.compile(r'(\w+)="([^"]*)"')
# A partition's leader tells of its messages when it first looks after them.
TENDED_WITHIN_S = 15
SYNCS = "magpie_log_fsync_seconds"


def scrape(node):
    """The types of the metrics, and the samples: name, labels, value."""
    code, text = http(node.http, "/metrics")
    check(code == 200, f"/metrics: {code}")
    types, samples = {}, []
    for line in text.splitlines():
        if line.startswith("# TYPE "):
            name, kind = line.split()[2:]
            check(name not in types, f"the type of {name} stands there twice")
            types[name] = kind
        elif line and not line.startswith("#"):
            name, labels, value = SAMPLE.fullmatch(line).groups()
            samples.append((name, dict(LABEL.findall(labels or "")), float(value)))
    return types, samples


def from_the_start(magpie):
    """Every counter that the manual names is there before it counts: an alert on an increase misses what begins with its first event."""
    named = COUNTER.findall(OPERATIONS.read_text())
    check(len(named) > 20, f"only {len(named)} counters in the manual")
    with webhook.receiving(lambda _: 200) as url, Cluster(magpie, 1) as cluster:
        node = cluster.nodes[0]
        # The counters of a sink begin with the sink.
        ctl = [magpie, "ctl", "--http", f"127.0.0.1:{node.http}", "--token-file", cluster.home / "token"]
        subprocess.run([*ctl, "sink", "add", "idle", "--filter", "none", "--url", url], capture_output=True, timeout=60, check=True)
        until = time.monotonic() + TENDED_WITHIN_S
        while (absent := without_sample(named, node)) and time.monotonic() < until:
            time.sleep(0.5)
        types, samples = scrape(node)
    check(not absent, f"not there from the start: {', '.join(absent)}")
    check(types.get(SYNCS) == "histogram", f"{SYNCS} is {types.get(SYNCS)}")
    buckets = [value for name, _, value in samples if name == f"{SYNCS}_bucket"]
    count = next(value for name, _, value in samples if name == f"{SYNCS}_count")
    check(buckets == sorted(buckets) and buckets[-1] == count > 0, f"buckets {buckets} of {count}")
    families = {re.sub("_(bucket|sum|count)$", "", name) if name not in types else name for name, _, _ in samples}
    check(families <= set(types), f"without a type: {families - set(types)}")
    return f"{len(named)} counters"


def without_sample(named, node):
    """Which of these counters a node does not tell."""
    _, samples = scrape(node)
    absent = set()
    for name, labels in named:
        wanted = dict(LABEL.findall(labels))
        if not any(name == told and wanted.items() <= has.items() for told, has, _ in samples):
            absent.add(f"{name}{{{labels}}}" if labels else name)
    return sorted(absent)


def moved(magpie):
    """A second node takes half of the partitions. What the first one told of them is gone."""
    flags = ("--replication-factor", "1")
    with Cluster(magpie, 1, flags) as cluster:
        first = cluster.nodes[0]
        base = free_ports(3)
        second = Node("node2", magpie, cluster.home, base, base + 1, base + 2, f"{first.host}:{first.cluster}", flags)
        before = groups(first)
        told = {labels["group"] for _, labels, _ in scrape(first)[1] if "group" in labels}
        check(told == before and len(before) == 9, f"metrics of {sorted(told)}, replicas of {sorted(before)}")
        cluster.nodes.append(second)
        second.start()
        wait_until("partitions on the second node", 40, lambda: second.is_ready() and len(groups(first)) <= 5)
        told = {labels["group"] for _, labels, _ in scrape(first)[1] if "group" in labels}
        check(told == groups(first), f"metrics of {sorted(told)}, but replicas of {sorted(groups(first))}")
        led = [int(value) for node in cluster.nodes for name, _, value in scrape(node)[1] if name == "magpie_raft_leading"]
        check(sum(led) == 9, f"{sum(led)} leaders of 9 groups")
    return f"{len(before) - len(told)} moved"


def groups(node):
    return {group["group"] for group in node.status()["groups"]}


CASES = {
    "metrics: counters are there from the start": from_the_start,
    "metrics: of partitions that have moved away": moved,
}
