#!/usr/bin/env python3
"""Compares the processor time that binaries take for a delivery. Not part of any check: run it when nothing else runs.

    tests/outer/hot_path.py target/dist/magpie target/release/magpie [--rounds 10] [--loads qos0,qos1]

Single runs differ by up to 40 %. So each round runs all binaries in turn, each on new nodes, and the result is the median of the rounds' ratios to the first
binary. That one also generates the load for all.

The loads qos1-history and qos1-sink run only if named. Their first column is the first binary without the rule or sink, so one binary is enough:

    tests/outer/hot_path.py target/release/magpie --loads qos1-history,qos1-sink --rounds 3
"""

import argparse
import contextlib
import io
import json
import statistics
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from kit import webhook
from nodes import Cluster
from report import Failure, check, say


@dataclass(frozen=True)
class Load:
    nodes: int
    bench: str
    # The `ctl` command that enables a feature.
    feature: str = ""
    seconds: int = 2


LOADS = {
    "qos0": Load(1, "pubsub -q 0"),
    "qos1": Load(1, "pubsub -q 1"),
    # Their messages carry a sender.
    "qos0-user": Load(1, "pubsub -q 0 -u user-12345 -P secret"),
    "qos1-user": Load(1, "pubsub -q 1 -u user-12345 -P secret"),
    "qos2-lasting": Load(1, "pubsub -q 2 --durable"),
    "fanout": Load(1, "fanout -q 0"),
    "shared": Load(1, "fanin -q 0 --publishers 100 --subscribers 4 --shared"),
    "qos0-across": Load(3, "pubsub -q 0 --cross"),
    "qos1-across": Load(3, "pubsub -q 1 --cross --durable"),
    # Long enough for flushes and merges.
    "qos1-history": Load(1, "pubsub -q 1", "history set # --for 1d --bytes 10GiB", 20),
    "qos1-sink": Load(1, "pubsub -q 1", "sink add discard --filter # --batch 1000 --url {url}", 10),
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+", type=Path, metavar="BINARY")
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=int, help="of one run; by default 2, and more with history or a sink")
    plain = [name for name, load in LOADS.items() if not load.feature]
    parser.add_argument("--loads", type=lambda names: names.split(","), default=plain, help=f"of {', '.join(LOADS)}")
    arguments = parser.parse_args()
    if unknown := set(arguments.loads) - set(LOADS):
        parser.error(f"there is no load {', '.join(unknown)}")
    binaries = [binary.resolve() for binary in arguments.binaries]
    say(f"µs a delivery (median ratio, least to most): {'; '.join(map(str, arguments.binaries))}")
    try:
        for name in arguments.loads:
            load = replace(LOADS[name], seconds=arguments.seconds or LOADS[name].seconds)
            columns = [(binaries[0], replace(load, feature=""))] * bool(load.feature) + [(binary, load) for binary in binaries]
            rounds = [one_round(number, columns) for number in range(arguments.rounds)]
            say(f"{name:13}" + "".join(summary(rounds, column) for column in range(len(columns))))
    except Failure as error:
        sys.exit(f"hot_path.py: {error}")
    return 0


def one_round(number: int, columns: list[tuple[Path, Load]]) -> list[float]:
    """The time of each column. Every other round runs them backwards, so that none is always first."""
    step = -1 if number % 2 else 1
    return [microseconds(binary, columns[0][0], load) for binary, load in columns[::step]][::step]


def microseconds(binary: Path, generator: Path, load: Load) -> float:
    """Processor time of all nodes for one delivery."""
    batches = []

    def discard(body: bytes) -> int:
        batches.append(body.count(b'"specversion"'))
        return 200

    with contextlib.redirect_stdout(io.StringIO()), webhook.receiving(discard) as url, Cluster(binary, load.nodes) as cluster:

        def ctl(command: str, text: str = "") -> str:
            arguments = [binary, "ctl", "--http", f"127.0.0.1:{cluster.nodes[0].http}", "--token-file", cluster.home / "token", *command.split()]
            ran = subprocess.run(arguments, input=text, capture_output=True, text=True, timeout=60, check=False)
            check(ran.returncode == 0, f"ctl {command} against {binary}: {ran.stderr}")
            return ran.stdout

        if " -u " in load.bench:
            ctl("user add user-12345", "secret")
        if load.feature:
            ctl(load.feature.format(url=url))
        hosts = ",".join(f"127.0.0.1:{node.mqtt}" for node in cluster.nodes)
        pids = ",".join(str(node.process.pid) for node in cluster.nodes)
        command = [generator, "bench", *load.bench.split(), "--hosts", hosts, "--pid", pids, "--warmup", "500ms", "--duration", f"{load.seconds}s", "--json"]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=load.seconds + 60, check=False)
        # A feature that lags behind the load would look cheaper than it is.
        done = ""
        if load.feature.startswith("history"):
            done = f"history has {json.loads(ctl('history list --json'))['rules'][0]['bytes'] >> 20} MiB"
        elif load.feature:
            done = f"the receiver got {sum(batches):,} messages, and the sink lags by {json.loads(ctl('sink list --json'))['sinks'][0]['lag_messages']:,}"
        # Their data goes anyway, and to drain takes seconds.
        for node in cluster.nodes:
            node.kill()
    check(ran.returncode == 0, f"bench {load.bench} against {binary} ended with {ran.returncode}:\n{ran.stdout}{ran.stderr}")
    if done:
        say(f"  after {load.seconds} s, {done}")
    return json.loads(ran.stdout)["servers"]["cpu_us_per_delivered"]


def summary(rounds: list[list[float]], column: int) -> str:
    median = f"{statistics.median(times[column] for times in rounds):7.2f}"
    if column == 0:
        return median
    ratios = [times[column] / times[0] for times in rounds]
    return f"{median} ({statistics.median(ratios):.2f}, {min(ratios):.2f} to {max(ratios):.2f})"


if __name__ == "__main__":
    sys.exit(main())
