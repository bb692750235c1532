"""Established clients and health checks, which observe the nodes during a phase of a test."""

import contextlib
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from kit.cluster import Node
from kit.load import Load
from report import check

# The rate of the probes, which sample time evenly: one that is held up also counts for those that it kept from being sent.
PROBE_EVERY_S = 0.02


def probe_readiness(node: Node, stop: threading.Event) -> list[str]:
    failures = []
    while not stop.wait(0.1):
        status, why = node.readiness()
        if status != 200:
            failures.append(f"{node.name}: {why.strip()}")
    return failures


@contextlib.contextmanager
def probed(nodes: list[Node], phase: str) -> Iterator[None]:
    """Prints the latency of acknowledgements during the block, and fails if a node was not ready."""
    stop = threading.Event()
    with Load(nodes, PROBE_EVERY_S, patience_s=60, has_subscriber=False) as load, ThreadPoolExecutor(len(nodes)) as pool:
        began = time.monotonic()
        checkers = [pool.submit(probe_readiness, node, stop) for node in nodes]
        try:
            yield
        finally:
            stop.set()
    waits = sorted(wait - missed * PROBE_EVERY_S for wait in load.waits_s for missed in range(1 + int(wait / PROBE_EVERY_S)))
    failures = [failure for it in checkers for failure in it.result()]
    print(f"{phase}: {time.monotonic() - began:.1f} s, PUBACK p99 {waits[len(waits) * 99 // 100] * 1000:.0f} ms, max {waits[-1] * 1000:.0f} ms")
    check(not failures, f"{len(failures)} readiness checks failed, first {failures[:1]}")


def total(nodes: list[Node], metric: str, **labels: object) -> float:
    return sum(node.api.metric(metric, **labels) for node in nodes)
