"""Estimates what three nodes would carry with any number of cores: the rate at which their busiest task or thread takes a whole core.

Batches grow with the rate, so it extrapolates from the slope between two rates. `--magpie` must have tokio's hooks:
`RUSTFLAGS="--cfg tokio_unstable" cargo build --release`. With one partition, its tasks carry the whole load.
"""

import re
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from benchmarks.rig import MESSENGER_SETTLE_S, bench_command, messenger_cluster, messenger_command, started
from kit.cluster import Cluster, Node
from report import wait_until

pytestmark = pytest.mark.timeout(0)

SAMPLED_S, RUN_S = 3, 6
SHOWN = 5
BUSY_TASK = re.compile(r"busy task place=\S*?((?:crates|[\w-]+-\d[\d.]*)/\S+):\d+ cores=(\S+)")


@dataclass(frozen=True)
class Load:
    bench: str
    rates: tuple[int, int]
    # It rises once the load runs.
    metric: str = "magpie_messages_received_total"

    def command(self, cluster: Cluster, rate: int) -> list[str]:
        scenario, _, flags = f"{self.bench} --rate {rate}".partition(" ")
        if scenario == "messenger":
            return messenger_command(cluster.magpie, cluster, f"{flags} --duration {RUN_S}s")
        length = f"--clients {rate * RUN_S}" if scenario == "connect" else f"--warmup 0s --duration {RUN_S}s"
        return bench_command(cluster.magpie, cluster, f"{scenario} {flags} {length}")


LOADS = {
    "pairs": Load("pubsub -q 1 --cross", (50_000, 200_000)),
    "fan_in": Load("fanin -q 1 --publishers 100 --subscribers 1", (50_000, 200_000)),
    "share_group": Load("fanin -q 1 --publishers 100 --subscribers 16 --shared", (30_000, 120_000)),
    "connects": Load("connect", (1000, 4000), "magpie_listener_connects_total"),
    "messenger": Load("messenger --users 2000 --online 500 --requests 1", (300, 1200)),
}


def threads_s(node: Node) -> Counter[str]:
    """The CPU time of the threads that run no tasks, by name."""
    times: Counter[str] = Counter()
    for thread in Path(f"/proc/{node.process.pid}/task").iterdir():
        try:
            name, schedule = (thread / "comm").read_text().strip(), (thread / "schedstat").read_text()
        except OSError:
            continue
        if not name.startswith("tokio"):
            times[f"thread {name}"] += int(schedule.split()[0]) / 1e9
    return times


def sample(cluster: Cluster) -> Counter[str]:
    """The cores that the busiest task of each kind takes. Its kind is the place that has spawned it."""
    before = [(threads_s(node), node.log.stat().st_size) for node in cluster.nodes]
    time.sleep(SAMPLED_S)
    busiest: Counter[str] = Counter()
    for node, (threads, offset) in zip(cluster.nodes, before, strict=True):
        busiest |= Counter({name: seconds / SAMPLED_S for name, seconds in (threads_s(node) - threads).items()})
        tasks: Counter[str] = Counter()
        for place, cores in BUSY_TASK.findall(node.log.read_bytes()[offset:].decode()):
            tasks[place] += float(cores) / SAMPLED_S
        assert tasks, "the binary logs no times of tasks: build it with --cfg tokio_unstable"
        busiest |= tasks
    return busiest


def measure(cluster: Cluster, load: Load, rate: int) -> Counter[str]:
    before = cluster.metric(load.metric)
    with subprocess.Popen(load.command(cluster, rate), stdout=subprocess.PIPE, text=True) as bench:
        wait_until("the load runs", 120, lambda: cluster.metric(load.metric) > before + rate)
        busiest = sample(cluster)
        report = bench.communicate()[0]
    assert bench.returncode == 0, report
    return busiest


@pytest.mark.parametrize("name", LOADS)
def test_ceilings(magpie: Path, name: str, parameter: Callable[[str, int], int]) -> None:
    load, partitions = LOADS[name], parameter("partitions", 1)
    cluster = messenger_cluster(magpie, 3, partitions) if name == "messenger" else Cluster(magpie, settings={"partitions": partitions})
    with started(cluster.configure({"log_level": "info,task_times=debug"})):
        time.sleep(MESSENGER_SETTLE_S)
        low, high = (measure(cluster, load, rate) for rate in load.rates)
    slow, fast = load.rates
    ceilings = {kind: fast + (1 - high[kind]) * (fast - slow) / growth for kind, growth in (high - low).items()}
    for kind in sorted(ceilings, key=ceilings.__getitem__)[:SHOWN]:
        print(f"{name}: {ceilings[kind]:>12,.0f}/s for {kind} ({low[kind]:.3f} cores at {slow:,}/s, {high[kind]:.3f} at {fast:,}/s)")
