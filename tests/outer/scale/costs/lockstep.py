"""Counts round trips in sequence, by letting the traffic between nodes advance one hop at a time.

A hop begins when all nodes have finished their work, so a slow machine does not raise the count.
"""

import contextlib
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kit.cluster import Node
from scale.costs.tap import Tap

# Together they outlast the timers with which a node gathers work.
IDLE_SAMPLES = 5
SAMPLE_S = 0.004


def round_trips(tap: Tap, operation: Callable[[], object]) -> float:
    hops = 0
    with ThreadPoolExecutor(1) as pool, tap.holding():
        result = pool.submit(operation)
        until_idle(tap.cluster.nodes)
        while not result.done():
            tap.release()
            hops += 1
            until_idle(tap.cluster.nodes)
    result.result()
    return hops / 2


def until_idle(nodes: list[Node]) -> None:
    idle = 0
    while idle < IDLE_SAMPLES:
        time.sleep(SAMPLE_S)
        idle = 0 if any(map(is_busy, nodes)) else idle + 1


def is_busy(node: Node) -> bool:
    """Whether a thread runs, or waits for a CPU or the disk."""
    for thread in Path(f"/proc/{node.process.pid}/task").iterdir():
        # The thread may have ended.
        with contextlib.suppress(OSError):
            if (thread / "stat").read_text().rpartition(") ")[2][0] in "RD":
                return True
    return False
