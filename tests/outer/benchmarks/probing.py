"""Measures a backup or a restore, and the latency of acknowledgements meanwhile."""

import os
import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from kit.cluster import Node
from kit.load import Load
from report import check

PROBE_EVERY_S = 0.002


def probed(node: Node, work: Callable[[], object]) -> str:
    with Load([node], PROBE_EVERY_S, has_subscriber=False) as load:
        result = work()
    times = sorted(1000 * wait for wait in load.waits_s)
    latency = f"p50 {times[len(times) // 2]:.1f} ms, p99 {times[len(times) * 99 // 100]:.1f} ms, max {times[-1]:.1f} ms"
    return f"{result or 'no backup'}; PUBACK {latency} ({len(times)} messages)"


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
