"""Compares a share group of four with one subscriber, on three nodes and far below saturation."""

import json
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from benchmarks.rig import bench_command, pids, started
from kit import programs
from kit.cluster import Cluster

pytestmark = pytest.mark.timeout(0)

RECEIVERS = {"One subscriber": "--subscribers 1", "A share group": "--subscribers 4 --shared"}
SECONDS = 4
# Leaders have moved to their preferred nodes by then.
SETTLE_S = 2


def measure(cluster: Cluster, generator: Path, load: str) -> tuple[float, float, float]:
    """Returns the log entries of `SECONDS`, the CPU time per message, and the median latency. A shorter run tells the entries of the connects."""
    def entries() -> float:
        return cluster.nodes[0].api.metric("magpie_raft_committed_entries_total")

    def count(duration: str) -> tuple[float, dict[str, dict[str, float]]]:
        before = entries()
        report = programs.output(bench_command(generator, cluster, f"{load} --warmup 0s --duration {duration} --pid {pids(cluster)}"))
        return entries() - before, json.loads(report)

    (overhead, _), (total, report) = count("1s"), count(f"{1 + SECONDS}s")
    return total - overhead, report["servers"]["cpu_us_per_delivered"] / 1000, report["latency"]["p50_ms"]


def test_share_group(binaries: list[Path], parameter: Callable[[str, int], int]) -> None:
    rate = parameter("rate", 500)
    runs: dict[tuple[Path, str], list[tuple[float, float, float]]] = {}
    for _ in range(parameter("rounds", 3)):
        for binary in binaries:
            with started(Cluster(binary)) as cluster:
                time.sleep(SETTLE_S)
                for name, flags in RECEIVERS.items():
                    load = f"fanin -q 1 --publishers 50 --rate {rate} {flags}"
                    runs.setdefault((binary, name), []).append(measure(cluster, binaries[-1], load))
    for (binary, name), figures in runs.items():
        entries, cpu_ms, latency_ms = map(statistics.median, zip(*figures, strict=True))
        print(f"{binary}, {name}: {entries / rate / SECONDS:.2f} entries and {cpu_ms:.2f} ms of CPU per message, median latency {latency_ms:.2f} ms")
