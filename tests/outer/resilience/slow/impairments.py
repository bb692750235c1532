"""Faults. Each is a context manager that impairs the given nodes until it exits."""

import contextlib
import fcntl
import itertools
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

from kit.cluster import Node
from report import check
from resilience.slow.cluster import BalancedCluster
from resilience.slow.links import Line

FIFREEZE = 0xC0045877
FITHAW = 0xC0045878

Fault = Callable[[BalancedCluster, list[Node]], contextlib.AbstractContextManager[None]]


def link(round_trip_ms: int = 0, stall_s: float = 0, **properties: float) -> Fault:
    """Impairs the links to all other nodes. Clients and health checks are not affected."""

    def fault(cluster: BalancedCluster, nodes: list[Node]) -> contextlib.AbstractContextManager[None]:
        outward, inward = (Line(round_trip_ms / 2000, stalled_until=time.monotonic() + stall_s, **properties) for _ in range(2))
        pairs = (pair for pair in itertools.permutations(cluster.nodes, 2) if set(pair) & set(nodes))
        return cluster.links.impaired({(sender.host, receiver.host): outward if sender in nodes else inward for sender, receiver in pairs})

    return fault


@contextlib.contextmanager
def hung_disk(cluster: BalancedCluster, nodes: list[Node]) -> Iterator[None]:
    """Freezes the file system of the data directory, which blocks every write."""
    with contextlib.ExitStack() as stack:
        for node in nodes:
            mount_point = cluster.disks[node].mount_point
            # A plain directory would freeze the file system of the machine.
            check(mount_point.is_mount(), f"{mount_point} is not mounted")
            directory = os.open(mount_point, os.O_RDONLY)
            stack.callback(os.close, directory)
            fcntl.ioctl(directory, FIFREEZE)
            stack.callback(fcntl.ioctl, directory, FITHAW)
        yield


@contextlib.contextmanager
def stopped(_: BalancedCluster, nodes: list[Node]) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for node in nodes:
            node.signal(signal.SIGSTOP)
            stack.callback(node.signal, signal.SIGCONT)
        yield


@contextlib.contextmanager
def killed(_: BalancedCluster, nodes: list[Node]) -> Iterator[None]:
    for node in nodes:
        node.kill()
    yield
    for node in nodes:
        node.start()


def intermittent(inner: Fault, on_s: float, off_s: float) -> Fault:
    """Repeats a fault. With short periods, it acts like a quota on CPU time or disk operations."""

    @contextlib.contextmanager
    def fault(cluster: BalancedCluster, nodes: list[Node]) -> Iterator[None]:
        stop = threading.Event()

        def repeat(node: Node) -> None:
            while not stop.is_set():
                with inner(cluster, [node]):
                    stop.wait(on_s)
                stop.wait(off_s)

        with ThreadPoolExecutor(len(nodes)) as pool:
            repeaters = [pool.submit(repeat, node) for node in nodes]
            try:
                yield
            finally:
                stop.set()
        for repeater in repeaters:
            repeater.result()

    return fault
