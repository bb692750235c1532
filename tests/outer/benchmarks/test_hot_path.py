"""Compares the CPU time that `--baseline` and `--magpie` take for a delivery.

Single runs differ by up to 40 %. So each round runs the binaries in turn, each on new nodes, and the result is the median of the rounds' ratios to the first
binary. That one also generates the load for both.

The loads qos1-history and qos1-sink run only if named, as in `--set loads=qos1-history,qos1-sink --set rounds=3`. Their first column is the first binary
without the rule or sink, so one binary is enough.
"""

import json
import statistics
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from benchmarks.rig import bench_command, pids, started
from kit import programs, webhook
from kit.cluster import Cluster

pytestmark = pytest.mark.timeout(0)


@dataclass(frozen=True)
class Case:
    nodes: int
    bench: str
    # The `ctl` command that enables a feature.
    feature: str = ""
    seconds: int = 2


LOADS = {
    "qos0": Case(1, "pubsub -q 0"),
    "qos1": Case(1, "pubsub -q 1"),
    # Their messages carry a sender.
    "qos0-user": Case(1, "pubsub -q 0 -u user-12345 -P secret"),
    "qos1-user": Case(1, "pubsub -q 1 -u user-12345 -P secret"),
    "qos2-lasting": Case(1, "pubsub -q 2 --durable"),
    "fanout": Case(1, "fanout -q 0"),
    "shared": Case(1, "fanin -q 0 --publishers 100 --subscribers 4 --shared"),
    "qos1-shared": Case(1, "fanin -q 1 --publishers 100 --subscribers 4 --shared"),
    "qos0-many": Case(1, "pubsub -q 0 --pairs 2000 --window 1"),
    "qos1-many": Case(1, "pubsub -q 1 --pairs 2000 --window 1"),
    "qos0-many-across": Case(3, "pubsub -q 0 --pairs 2000 --window 1 --cross"),
    "qos1-many-across": Case(3, "pubsub -q 1 --pairs 2000 --window 1 --cross"),
    "qos0-1k": Case(1, "pubsub -q 0 --size 1024"),
    "qos1-1k": Case(1, "pubsub -q 1 --size 1024"),
    "qos0-64k": Case(1, "pubsub -q 0 --size 65536 --window 8"),
    "qos1-64k": Case(1, "pubsub -q 1 --size 65536 --window 8"),
    "qos1-64k-across": Case(3, "pubsub -q 1 --cross --size 65536 --window 8"),
    "qos0-across": Case(3, "pubsub -q 0 --cross"),
    "qos1-across": Case(3, "pubsub -q 1 --cross --durable"),
    # Long enough for flushes and merges.
    "qos1-history": Case(1, "pubsub -q 1", "history set # --for 1d --bytes 10GiB", 20),
    "qos1-sink": Case(1, "pubsub -q 1", "sink add discard --filter # --batch 1000 --url {url}", 10),
}


def test_hot_path(binaries, parameter):
    names = parameter("loads", ",".join(name for name, load in LOADS.items() if not load.feature)).split(",")
    count = parameter("rounds", 10)
    seconds = parameter("seconds", 0)
    assert set(names) <= set(LOADS), f"the loads are {', '.join(LOADS)}"
    print(f"µs a delivery (median ratio, least to most): {'; '.join(map(str, binaries))}")
    for name in names:
        load = replace(LOADS[name], seconds=seconds or LOADS[name].seconds)
        columns = [(binaries[0], replace(load, feature=""))] * bool(load.feature) + [(binary, load) for binary in binaries]
        rounds = [one_round(number, columns) for number in range(count)]
        print(f"{name:16}" + "".join(summary(rounds, column) for column in range(len(columns))))


def one_round(number: int, columns: list[tuple[Path, Case]]) -> list[float]:
    """The time of each column. Every other round runs them backwards, so that none is always first."""
    step = -1 if number % 2 else 1
    return [microseconds(binary, columns[0][0], load) for binary, load in columns[::step]][::step]


def microseconds(binary: Path, generator: Path, load: Case) -> float:
    """The CPU time of all nodes for one delivery."""
    batches = []

    def discard(body: bytes) -> int:
        batches.append(body.count(b'"specversion"'))
        return 200

    with webhook.receiving(discard) as url, started(Cluster(binary, load.nodes)) as cluster:
        node = cluster.nodes[0]
        if " -u " in load.bench:
            node.ctl("user", "add", "user-12345", stdin="secret")
        if load.feature:
            node.ctl(*load.feature.format(url=url).split())
        command = bench_command(generator, cluster, f"{load.bench} --pid {pids(cluster)} --warmup 500ms --duration {load.seconds}s")
        report = json.loads(programs.output(command, load.seconds + 60))
        # A feature that lags behind the load would look cheaper than it is.
        if load.feature.startswith("history"):
            print(f"  after {load.seconds} s, history has {node.ctl_json('history', 'list')['rules'][0]['bytes'] >> 20} MiB")
        elif load.feature:
            lag = node.ctl_json("sink", "list")["sinks"][0]["lag_messages"]
            print(f"  after {load.seconds} s, the receiver got {sum(batches):,} messages, and the sink lags by {lag:,}")
    return report["servers"]["cpu_us_per_delivered"]


def summary(rounds: list[list[float]], column: int) -> str:
    median = f"{statistics.median(times[column] for times in rounds):7.2f}"
    if column == 0:
        return median
    ratios = [times[column] / times[0] for times in rounds]
    return f"{median} ({statistics.median(ratios):.2f}, {min(ratios):.2f} to {max(ratios):.2f})"
