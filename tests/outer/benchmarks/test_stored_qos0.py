"""Measures stored QoS 0 messages on three nodes, and what the option costs those who do not use it.

Each round runs three loads at the same rate, each on new nodes: QoS 0 without a rule, QoS 0 with a rule that has `qos0`, and QoS 1 with that rule.
Every other round runs them backwards, and each result is the median of the rounds' ratios. With `--baseline`, further rounds compare the CPU time of
both binaries for QoS 0 at full speed, without the option.

The parameters are `rate`, `seconds`, `rounds` and `hot_rounds`, as in `--set rate=1000`.
"""

import json
import statistics
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from benchmarks.rig import bench_command, pids, started
from benchmarks.test_hot_path import LOADS, one_round
from kit import programs
from kit.cluster import Cluster
from report import wait_until

pytestmark = pytest.mark.timeout(0)

WARMUP_S = 1


@dataclass(frozen=True)
class Run:
    cpu_us: float
    median_ms: float
    delivered: int
    stored: int
    dropped: int


def test_stored_qos0(magpie: Path, baseline: Path | None, parameter: Callable[[str, int], int]) -> None:
    rate, seconds = parameter("rate", 20_000), parameter("seconds", 4)
    loads = [(0, False), (0, True), (1, True)]
    print(f"{rate:,} messages a second; µs a message and median latency of QoS 0, stored QoS 0 and stored QoS 1")
    rounds = []
    for number in range(parameter("rounds", 4)):
        step = -1 if number % 2 else 1
        rounds.append([run(magpie, qos, has_rule, rate, seconds) for qos, has_rule in loads[::step]][::step])
        print("".join(f"{it.cpu_us:9.1f} µs {it.median_ms:6.2f} ms" for it in rounds[-1]))

    readings = [stored for _, stored, _ in rounds]
    print(f"stored {sum(it.stored for it in readings):,} readings, and dropped {sum(it.dropped for it in readings):,} (goal: 0)")
    summarize("median latency, to that without qos0 (goal: at most 1.2)", [stored.median_ms / plain.median_ms for plain, stored, _ in rounds])
    summarize("CPU time, to that of QoS 1 (goal: below 1)", [stored.cpu_us / acknowledged.cpu_us for _, stored, acknowledged in rounds])
    if baseline:
        columns = [(baseline, LOADS["qos0"]), (magpie, LOADS["qos0"])]
        times = [one_round(number, columns) for number in range(parameter("hot_rounds", 12))]
        summarize("CPU time without the option, to that of the baseline (goal: at most 1.01)", [new / old for old, new in times])
    assert all(it.stored + it.dropped >= it.delivered > 0 for it in readings), "readings were neither stored nor counted as dropped"


def run(magpie: Path, qos: int, has_rule: bool, rate: int, seconds: int) -> Run:
    with started(Cluster(magpie, 3)) as cluster:
        if has_rule:
            cluster.nodes[0].api.keep_history("#", 86_400, 10 << 30, qos0=True)
        load = f"pubsub -q {qos} --cross --rate {rate} --pid {pids(cluster)} --warmup {WARMUP_S}s --duration {seconds}s"
        report = json.loads(programs.output(bench_command(magpie, cluster, load), seconds + 60))
        wait_until("the buffers are empty", 30, lambda: cluster.metric("magpie_qos0_buffer_bytes") == 0)
        return Run(
            cpu_us=report["servers"]["cpu_us_per_delivered"],
            median_ms=report["latency"]["p50_ms"],
            delivered=report["delivered"],
            stored=int(cluster.metric("magpie_qos0_stored_total")),
            dropped=int(cluster.metric("magpie_qos0_dropped_total")),
        )


def summarize(what: str, ratios: list[float]) -> None:
    print(f"{what}: {statistics.median(ratios):.3f} ({min(ratios):.2f} to {max(ratios):.2f})")
