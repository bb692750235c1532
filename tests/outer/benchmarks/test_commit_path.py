#!/usr/bin/env python3
"""Counts what a QoS 1 message costs three nodes at a light load. Not part of any check: run it when nothing else runs.

    tests/outer/commit_path.py OLD NEW [--rates 0,100,1000] [--rounds 5]

Each subscriber is on another node than its publisher. The figures are per message and include the nodes' idle work; at the rate 0, they are per second.
Each round runs all binaries in turn, on new nodes. It needs `perf` and the permission to use tracepoints.
"""

import argparse
import contextlib
import io
import json
import shutil
import statistics
import subprocess
import sys
import time
from pathlib import Path

from nodes import Cluster
from report import Failure, check, say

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
    pids = ",".join(str(node.process.pid) for node in cluster.nodes)
    command = ["perf", "stat", "-x,", "-e", ",".join(EVENTS), "-p", pids, "--", "sleep", str(SECONDS)]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    check(ran.returncode == 0, f"perf ended with {ran.returncode}: {ran.stderr}")
    rows = (line.split(",") for line in ran.stderr.splitlines())
    return {EVENTS[event]: float(value) / messages for value, _, event, *_ in rows}


def measure(cluster: Cluster, generator: Path, rate: int) -> Figures:
    if rate == 0:
        return count(cluster, SECONDS)
    hosts = ",".join(f"127.0.0.1:{node.mqtt}" for node in cluster.nodes)
    load = f"bench latency -q 1 --cross --pairs 24 --rate {rate} --hosts {hosts} --warmup 500ms --duration {SECONDS + 1}s --json"
    with subprocess.Popen([generator, *load.split()], stdout=subprocess.PIPE, text=True) as bench:
        time.sleep(1)
        figures = count(cluster, rate * SECONDS)
        report = bench.communicate()[0]
    check(bench.returncode == 0, f"{load} ended with {bench.returncode}: {report}")
    return figures | {title: json.loads(report)["latency"][key] for key, title in LATENCIES.items()}


def one_run(binary: Path, generator: Path, rates: list[int]) -> dict[int, Figures]:
    with contextlib.redirect_stdout(io.StringIO()), Cluster(binary) as cluster:
        time.sleep(SETTLE_S)
        figures = {rate: measure(cluster, generator, rate) for rate in rates}
        # A drain would take seconds.
        for node in cluster.nodes:
            node.kill()
    return figures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+", type=Path, metavar="BINARY", help="the first also generates the load")
    parser.add_argument("--rates", type=lambda text: [int(it) for it in text.split(",")], default=[0, 100, 1000], help="messages per second")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if not shutil.which("perf"):
        parser.error("perf is not installed; Debian's package is linux-perf")
    binaries = [it.resolve() for it in options.binaries]
    runs: list[list[dict[int, Figures]]] = [[] for _ in binaries]
    try:
        for number in range(options.rounds):
            for binary, own in list(zip(binaries, runs, strict=True))[:: -1 if number % 2 else 1]:
                own.append(one_run(binary, binaries[0], options.rates))
    except Failure as error:
        sys.exit(f"commit_path.py: {error}")
    for rate in options.rates:
        titles = list(runs[0][0][rate])
        say(f"{rate:>6}/s" + "".join(f"{it:>10}" for it in [*titles, "CPU ratio"]))
        for binary, own in zip(options.binaries, runs, strict=True):
            medians = [statistics.median(it[rate][title] for it in own) for title in titles]
            ratio = statistics.median(it[rate]["CPU ms"] / first[rate]["CPU ms"] for it, first in zip(own, runs[0], strict=True))
            say(" " * 8 + "".join(f"{it:10.2f}" for it in [*medians, ratio]) + f"  {binary}")


if __name__ == "__main__":
    main()
