"""Measures the disk and memory that nodes use."""

import contextlib
import os
import threading
from collections import Counter, namedtuple

MIB = 1 << 20

# In bytes: the data directory, the store within it, resident memory, and the history directory with the sink's backlog. Then the number of its files.
Usage = namedtuple("Usage", "disk store memory history files")


@contextlib.contextmanager
def sampling(nodes):
    """A list to which a thread appends the usage of each node, often enough to see the copy of a rewrite."""
    samples, is_over = [], threading.Event()

    def sample():
        while not is_over.wait(0.1):
            # A file that was renamed meanwhile could count twice.
            with contextlib.suppress(FileNotFoundError):
                samples.extend([usage_of(node) for node in nodes])

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        is_over.set()
        thread.join()


def usage_of(node):
    parts = {entry.name: allocated(entry) for entry in list(os.scandir(node.directory))}
    store = sum(size for name, size in parts.items() if name.startswith("db"))
    return Usage(sum(parts.values()), store, node.memory_bytes(), parts.get("history", 0), len(history_files(node)))


def history_files(node):
    return list(node.directory.glob("history/*/*"))


def allocated(entry):
    return sum(map(allocated, list(os.scandir(entry)))) if entry.is_dir() else entry.stat().st_blocks * 512


def gauges(node):
    """The node's metrics, summed over their labels."""
    sums = Counter()
    for series, value in node.api.metrics().items():
        sums[series.partition("{")[0]] += value
    return sums


def peak(usages):
    return Usage(*map(max, zip(*usages, strict=True)))


def in_mib(usage):
    return ", ".join(f"{name} {size / MIB:.0f}" for name, size in usage._asdict().items() if name != "files")
