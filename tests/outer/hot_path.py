#!/usr/bin/env python3
"""Compares the processor time that binaries take for a delivery. Not part of any check: run it when nothing else runs.

    tests/outer/hot_path.py target/dist/magpie target/release/magpie [--rounds 10] [--loads qos0,qos1]

Single runs differ by up to 40 %. So each round runs all binaries in turn, each on new nodes, and the result is the median of the rounds' ratios to the first
binary. That one also generates the load for all.
"""

import argparse
import contextlib
import io
import json
import statistics
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from nodes import Cluster
from report import Failure, check, say


@dataclass(frozen=True)
class Load:
    nodes: int
    bench: str


LOADS = {
    "qos0": Load(1, "pubsub -q 0"),
    "qos1": Load(1, "pubsub -q 1"),
    # Their messages carry a sender.
    "qos0-user": Load(1, "pubsub -q 0 -u user-12345 -P secret"),
    "qos1-user": Load(1, "pubsub -q 1 -u user-12345 -P secret"),
    "qos2-lasting": Load(1, "pubsub -q 2 --durable"),
    "fanout": Load(1, "fanout -q 0"),
    "qos0-across": Load(3, "pubsub -q 0 --cross"),
    "qos1-across": Load(3, "pubsub -q 1 --cross --durable"),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+", type=Path, metavar="BINARY")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=int, default=2, help="of one run")
    parser.add_argument("--loads", type=lambda names: names.split(","), default=list(LOADS), help=f"of {', '.join(LOADS)}")
    arguments = parser.parse_args()
    if unknown := set(arguments.loads) - set(LOADS):
        parser.error(f"there is no load {', '.join(unknown)}")
    binaries = [binary.resolve() for binary in arguments.binaries]
    say(f"µs a delivery (median ratio, least to most): {'; '.join(map(str, arguments.binaries))}")
    try:
        for name in arguments.loads:
            rounds = [one_round(number, binaries, LOADS[name], arguments.seconds) for number in range(arguments.rounds)]
            say(f"{name:13}" + "".join(summary(rounds, column) for column in range(len(binaries))))
    except Failure as error:
        sys.exit(f"hot_path.py: {error}")
    return 0


def one_round(number: int, binaries: list[Path], load: Load, seconds: int) -> list[float]:
    """The time of each binary. Every other round runs them backwards, so that none is always first."""
    step = -1 if number % 2 else 1
    return [microseconds(binary, binaries[0], load, seconds) for binary in binaries[::step]][::step]


def microseconds(binary: Path, generator: Path, load: Load, seconds: int) -> float:
    """Processor time of all nodes for one delivery."""
    with contextlib.redirect_stdout(io.StringIO()), Cluster(binary, load.nodes) as cluster:
        if " -u " in load.bench:
            ctl = [binary, "ctl", "--http", f"127.0.0.1:{cluster.nodes[0].http}", "--token-file", cluster.home / "token"]
            subprocess.run([*ctl, "user", "add", "user-12345"], input=b"secret", capture_output=True, timeout=60, check=True)
        hosts = ",".join(f"127.0.0.1:{node.mqtt}" for node in cluster.nodes)
        pids = ",".join(str(node.process.pid) for node in cluster.nodes)
        command = [generator, "bench", *load.bench.split(), "--hosts", hosts, "--pid", pids, "--warmup", "500ms", "--duration", f"{seconds}s", "--json"]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=seconds + 60, check=False)
        # Their data goes anyway, and to drain takes seconds.
        for node in cluster.nodes:
            node.kill()
    check(ran.returncode == 0, f"bench {load.bench} against {binary} ended with {ran.returncode}:\n{ran.stdout}{ran.stderr}")
    return json.loads(ran.stdout)["servers"]["cpu_us_per_delivered"]


def summary(rounds: list[list[float]], column: int) -> str:
    median = f"{statistics.median(times[column] for times in rounds):7.2f}"
    if column == 0:
        return median
    ratios = [times[column] / times[0] for times in rounds]
    return f"{median} ({statistics.median(ratios):.2f}, {min(ratios):.2f} to {max(ratios):.2f})"


if __name__ == "__main__":
    sys.exit(main())
