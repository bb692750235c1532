"""Measures backup and restore with many sessions. It is not part of any run, and needs a release build and an idle machine.

    python -B tests/outer/recovery/scale.py --magpie target/release/magpie --sessions 1000000

It creates the sessions with one queued message each, and prints time and peak memory of both commands, and the latency of
acknowledgements with and without a backup. Run it again with a tenth of the sessions to see how the memory grows.
"""

import argparse
import asyncio
import contextlib
import json
import os
import re
import resource
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import packets
from kit.mqtt.blocking import Client
from nodes import Cluster, Node
from report import check

CONCURRENT_CLIENTS = 2000
RETRIES = 30
PUBLISH_WINDOW = 100
PROBE_EVERY_S = 0.002
# The cluster finishes the checkpoints of the setup in this time.
SETTLE_S = 35


async def create_sessions(ports: list[int], count: int) -> None:
    async def create(number: int, source: str) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", ports[number % len(ports)], local_addr=(source, 0))
        with contextlib.closing(writer):
            writer.write(packets.connect(f"device-{number}", 4, clean=False) + packets.subscribe([f"inbox/{number}"], qos=1, version=4))
            answers = await reader.readexactly(9)
            check(answers[3] == 0 and answers[8] == 1, f"device-{number} was refused: {answers.hex()}")
            writer.write(packets.GOODBYE)
            await reader.read()

    async def create_each(first: int) -> None:
        # Many source addresses, because closed connections occupy their ports for a minute.
        source = f"127.1.{first // 250}.{first % 250 + 1}"
        for number in range(first, count, CONCURRENT_CLIENTS):
            for _ in range(RETRIES):
                # An overloaded node refuses clients for a moment.
                with contextlib.suppress(asyncio.IncompleteReadError, ConnectionError):
                    await create(number, source)
                    break
                await asyncio.sleep(1)
            else:
                await create(number, source)

    await asyncio.gather(*(create_each(first) for first in range(CONCURRENT_CLIENTS)))


def queue_messages(port: int, count: int, size: int) -> None:
    """The payloads are random, so they do not compress."""
    client = Client(port, "backend", 4, keep_alive_s=0)
    client.publish_all(((f"inbox/{number}", os.urandom(size)) for number in range(count)), PUBLISH_WINDOW)
    client.close()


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


def memory_mib(pid: int, field: str) -> float:
    """Returns 0 if the process has ended."""
    found = re.search(rf"{field}:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    return int(found[1]) / 1024 if found else 0


def measure(command: list[str]) -> str:
    """Runs a command, and describes its duration and peak memory. The peak is sampled, because the one in rusage includes this interpreter."""
    started, peak = time.monotonic(), 0.0
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None:
            peak = max(peak, memory_mib(process.pid, "VmHWM"))
            time.sleep(0.01)
    check(process.returncode == 0, f"{command} ended with {process.returncode}")
    return f"{time.monotonic() - started:.1f} s, peak memory {peak:.0f} MiB"


def measure_backup(magpie: str, nodes: list[Node], token: Path, file: Path, baseline_s: float) -> None:
    with ThreadPoolExecutor() as pool:
        stop = threading.Event()
        probing = pool.submit(probe, nodes[1].mqtt, stop)
        time.sleep(baseline_s)
        stop.set()
        print(f"PUBACK without a backup: {latency(probing.result())}")

        pids = [node.process.pid for node in nodes]
        for pid in pids:
            # Resets the peak.
            Path(f"/proc/{pid}/clear_refs").write_text("5")
        before = [memory_mib(pid, "VmRSS") for pid in pids]
        stop.clear()
        probing = pool.submit(probe, nodes[1].mqtt, stop)
        try:
            print("backup:", measure([magpie, "ctl", "--http", f"127.0.0.1:{nodes[0].http}", "--token-file", str(token), "backup", str(file)]))
        finally:
            stop.set()
        print(f"PUBACK during the backup: {latency(probing.result())}")
    for node, pid, resident in zip(nodes, pids, before, strict=True):
        print(f"{node.name}: {resident:.0f} MiB before the backup, peak {memory_mib(pid, 'VmHWM') - resident:+.0f} MiB")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--sessions", type=int, default=1_000_000)
    parser.add_argument("--size", type=int, default=100, help="payload bytes")
    parser.add_argument("--baseline", type=float, default=30, help="seconds of latency measurement without a backup")
    parser.add_argument("--history", action="store_true", help="also keep the messages in history")
    parser.add_argument("--partitions", default="8", help="the number of partitions to restore to")
    options = parser.parse_args()
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    cluster = Cluster(options.magpie)
    file = cluster.home / "magpie.backup"
    with cluster.keeping_home():
        with cluster:
            asyncio.run(create_sessions([node.mqtt for node in cluster.nodes], options.sessions))
            if options.history:
                ctl = [options.magpie, "ctl", "--http", f"127.0.0.1:{cluster.nodes[0].http}", "--token-file", str(cluster.home / "token")]
                subprocess.run([*ctl, "history", "set", "inbox/#", "--for", "1d"], capture_output=True, check=True)
            queue_messages(cluster.nodes[0].mqtt, options.sessions, options.size)
            time.sleep(SETTLE_S)
            measure_backup(options.magpie, cluster.nodes, cluster.home / "token", file, options.baseline)
        found = json.loads(subprocess.run([options.magpie, "inspect", "--json", str(file)], capture_output=True, check=True).stdout)
        check(found["sessions"] == options.sessions <= found["messages"], f"the backup is incomplete: {found}")
        check(found["history_messages"] == options.history * options.sessions, f"the history is incomplete: {found}")
        print(f"file: {found['sessions']} sessions, {found['bytes'] / 2**20:.1f} MiB, rows uncompressed {found['uncompressed_bytes'] / 2**20:.1f} MiB")
        print("restore:", measure([options.magpie, "restore", str(file), "--partitions", options.partitions, "--data-dir", str(cluster.home / "restored")]))


if __name__ == "__main__":
    main()
