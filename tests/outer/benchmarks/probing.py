"""Measures a backup or a restore, and the latency of acknowledgements meanwhile."""

import os
import re
import subprocess
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from kit.cluster import Node
from kit.mqtt.blocking import Client
from report import check

PROBE_EVERY_S = 0.002


def probed(node: Node, work: Callable[[], object]) -> str:
    with ThreadPoolExecutor() as pool:
        probing = pool.submit(probe, node.mqtt, stop := threading.Event())
        try:
            result = work()
        finally:
            stop.set()
        return f"{result or 'no backup'}; PUBACK {latency(probing.result())}"


def probe(port: int, stop: threading.Event) -> list[float]:
    """Publishes to all partitions in turn until `stop`, and returns the sorted times to PUBACK in milliseconds."""
    client = Client(port, "probe", 4, keep_alive_s=0)
    times: list[float] = []
    while not stop.wait(PROBE_EVERY_S):
        started = time.monotonic()
        client.publish(f"probe/{len(times) % 100}", b"x")
        times.append((time.monotonic() - started) * 1000)
    client.close()
    return sorted(times)


def latency(times: list[float]) -> str:
    return f"p50 {times[len(times) // 2]:.1f} ms, p99 {times[len(times) * 99 // 100]:.1f} ms, max {times[-1]:.1f} ms ({len(times)} messages)"


def peak_mib(pid: int) -> float:
    """Returns 0 if the process has ended."""
    found = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) / 1024 if found else 0


def measure(command: list[object], variables: dict[str, str] | None = None) -> str:
    """Runs a command, and describes its duration and peak memory. The peak is sampled, because the one in rusage includes this interpreter."""
    started, peak = time.monotonic(), 0.0
    with subprocess.Popen(list(map(str, command)), env=os.environ | (variables or {}), stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            peak = max(peak, peak_mib(process.pid))
            time.sleep(0.01)
    check(process.returncode == 0, f"{command} ended with {process.returncode}")
    return f"{time.monotonic() - started:.1f} s, peak memory {peak:.0f} MiB"
