"""Counts what a QoS 1 message costs three nodes at a light load.

Each subscriber is on another node than its publisher. The figures are per message and include the nodes' idle work; at the rate 0, they are per second.
Each round runs the binaries in turn, on new nodes, and the first generates the load. It needs `perf` and the permission to use tracepoints.
"""

import json
import shutil
import statistics
import subprocess
import time
from pathlib import Path

import pytest

from benchmarks.rig import bench_command, pids, started
from kit import programs
from kit.cluster import Cluster

pytestmark = pytest.mark.timeout(0)

# With tokio, only sockets between nodes use writev.
EVENTS = {
    "task-clock": "CPU ms",
    "context-switches": "wake-ups",
    "raw_syscalls:sys_enter": "syscalls",
    "syscalls:sys_enter_futex": "futex",
    "syscalls:sys_enter_writev": "to nodes",
    "syscalls:sys_enter_fdatasync": "syncs",
}
LATENCIES = {"p50_ms": "p50 ms", "p99_ms": "p99 ms"}
SECONDS = 3
# Leaders have moved to their preferred nodes by then.
SETTLE_S = 2

Figures = dict[str, float]


def count(cluster: Cluster, messages: int) -> Figures:
    ran = programs.run(["perf", "stat", "-x,", "-e", ",".join(EVENTS), "-p", pids(cluster), "--", "sleep", SECONDS])
    rows = (line.split(",") for line in ran.stderr.splitlines())
    return {EVENTS[event]: float(value) / messages for value, _, event, *_ in rows}


def measure(cluster: Cluster, generator: Path, rate: int) -> Figures:
    if rate == 0:
        return count(cluster, SECONDS)
    load = f"latency -q 1 --cross --pairs 24 --rate {rate} --warmup 500ms --duration {SECONDS + 1}s"
    with subprocess.Popen(bench_command(generator, cluster, load), stdout=subprocess.PIPE, text=True) as bench:
        time.sleep(1)
        figures = count(cluster, rate * SECONDS)
        report = bench.communicate()[0]
    assert bench.returncode == 0, f"{load} ended with {bench.returncode}: {report}"
    return figures | {title: json.loads(report)["latency"][key] for key, title in LATENCIES.items()}


def one_run(binary: Path, generator: Path, rates: list[int]) -> dict[int, Figures]:
    with started(Cluster(binary)) as cluster:
        time.sleep(SETTLE_S)
        return {rate: measure(cluster, generator, rate) for rate in rates}


def test_commit_path(binaries, parameter):
    rates = [int(it) for it in parameter("rates", "0,100,1000").split(",")]
    rounds = parameter("rounds", 5)
    assert shutil.which("perf"), "perf is not installed; Debian's package is linux-perf"
    runs: list[list[dict[int, Figures]]] = [[] for _ in binaries]
    for number in range(rounds):
        for binary, own in list(zip(binaries, runs, strict=True))[:: -1 if number % 2 else 1]:
            own.append(one_run(binary, binaries[0], rates))
    for rate in rates:
        titles = list(runs[0][0][rate])
        print(f"{rate:>6}/s" + "".join(f"{it:>10}" for it in [*titles, "CPU ratio"]))
        for binary, own in zip(binaries, runs, strict=True):
            medians = [statistics.median(it[rate][title] for it in own) for title in titles]
            ratio = statistics.median(it[rate]["CPU ms"] / first[rate]["CPU ms"] for it, first in zip(own, runs[0], strict=True))
            print(" " * 8 + "".join(f"{it:10.2f}" for it in [*medians, ratio]) + f"  {binary}")
