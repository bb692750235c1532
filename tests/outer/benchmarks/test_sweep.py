"""Looks for loads that are much slower than they should be.

A cell has one value of each dimension. The sweep draws cells until every two values of different dimensions have met in one. It then lists the cells in which
we are furthest behind the best peer, and those in which the CPU time per delivery grows faster than the work. Each figure is from one short run, so confirm a
finding with `--set cells=NUMBER,NUMBER --set rounds=5`. `--seed` repeats the cells, and a `--baseline` is measured beside the peers.
"""

import itertools
import random
import statistics
from collections.abc import Iterator
from dataclasses import dataclass, replace

import pytest

from benchmarks.comparison import brokers
from benchmarks.comparison.brokers import Broker
from benchmarks.comparison.scenarios import ONE_NODE, Scenario

pytestmark = pytest.mark.timeout(0)

DIMENSIONS = {
    "size": (16, 256, 4 << 10, 64 << 10, 1 << 20),
    "qos": (0, 1, 2),
    "is_persistent": (False, True),
    "shape": ("pairs", "fan-out", "share group"),
    "transport": ("tcp", "tls", "ws", "wss"),
    "has_properties": (False, True),
    "nodes": (1, 3),
}
# The unacknowledged bytes of one publisher. More would only measure how a broker drops messages.
WINDOW_BYTES = 512 << 10
GROWTH = 4
LISTED = 8


@dataclass(frozen=True)
class Cell:
    size: int
    qos: int
    is_persistent: bool
    shape: str
    transport: str
    has_properties: bool
    nodes: int
    clients: int = 32

    def scenario(self) -> Scenario:
        shape = {
            "pairs": f"pubsub --pairs {self.clients}",
            "fan-out": f"fanout --subscribers {self.clients}",
            "share group": f"fanin --publishers {self.clients} --subscribers 4 --shared",
        }[self.shape]
        window = min(max(WINDOW_BYTES // self.size, 2), 100)
        bench = f"{shape} -q {self.qos} --size {self.size} --window {window}"
        bench += " --durable" * self.is_persistent + " -V 5 --user-properties 4" * self.has_properties + " --cross" * (self.nodes > 1)
        # NATS has neither MQTT 5 nor share groups, and its release 2.9 has no QoS 2.
        suits_nats = self.qos < 2 and self.shape != "share group" and not self.has_properties
        title = f"{self.nodes} × {self.transport}: {bench}"
        return Scenario(title, self.nodes, bench, (*ONE_NODE, "NATS") if suits_nats else ONE_NODE, transport=self.transport, settle_s=0.5)

    def smaller(self) -> Iterator[tuple[str, "Cell", int]]:
        """Yields what is reduced, the reduced cell, and how many times less work one of its deliveries is at most."""
        yield "clients", replace(self, clients=self.clients // GROWTH), 1
        if self.size >= 4 << 10:
            yield "size", replace(self, size=self.size // GROWTH), GROWTH
        if self.nodes > 1:
            yield "nodes", replace(self, nodes=1), self.nodes


def draw_cells(chance: random.Random) -> list[Cell]:
    def pairs(values: dict[str, object]) -> set[object]:
        return set(itertools.combinations(values.items(), 2))

    candidates = [dict(zip(DIMENSIONS, values, strict=True)) for values in itertools.product(*DIMENSIONS.values())]
    chance.shuffle(candidates)
    missing = set().union(*map(pairs, candidates))
    cells = []
    while missing:
        best = max(candidates, key=lambda it: len(pairs(it) & missing))
        missing -= pairs(best)
        cells.append(Cell(**best))
    return cells


def test_sweep(magpie, baseline, seed, parameter):
    cells = dict(enumerate(draw_cells(random.Random(seed))))
    chosen = [int(it) for it in parameter("cells", ",".join(map(str, cells))).split(",")]
    count = parameter("rounds", 1)
    seconds = parameter("seconds", 1)
    with_growth = parameter("growth", 1)
    installed = brokers.installed(magpie, baseline=baseline)
    ours = installed[0]

    def cpu_us(cell: Cell, broker: Broker) -> float | None:
        """None if the broker has failed, or has delivered nothing."""
        runs = [cell.scenario().measure(broker, magpie, seconds) for _ in range(count)]
        return statistics.median(it["cpu"] for it in runs) if all(it and it["cpu"] for it in runs) else None

    behind, growing, failed = [], [], []
    for number in chosen:
        cell = cells[number]
        scenario = cell.scenario()
        name = f"cell {number}, {scenario.title}"
        times = {it: cpu_us(cell, it) for it in installed if scenario.takes(it)}
        print(f"{name}\n    " + ", ".join(f"{it.name} {f'{us:,.1f} µs' if us else 'failed'}" for it, us in times.items()))
        own = times[ours]
        if not own:
            failed.append(name)
            continue
        if peers := [(us, it.name) for it, us in times.items() if us and not it.is_ours]:
            best, peer = min(peers)
            behind.append((own / best, f"{peer}: {name}"))
        for what, smaller, work in cell.smaller() if with_growth else ():
            if less := cpu_us(smaller, ours):
                growing.append((own / less / work, f"{what} ({less:,.1f} to {own:,.1f} µs): {name}"))
            else:
                failed.append(smaller.scenario().title)
    print_worst("CPU time against the best peer", behind)
    print_worst("Growth of the CPU time against that of the work", growing)
    assert not failed, "MagpieMQ has lost messages or dropped a client"


def print_worst(title: str, findings: list[tuple[float, str]]) -> None:
    print(f"\n{title}:")
    for ratio, text in sorted(findings, reverse=True)[:LISTED]:
        if ratio > 1:
            print(f"{ratio:6.2f}  {text}")
