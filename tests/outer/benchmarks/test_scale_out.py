"""Runs `magpie bench messenger` on fresh clusters, and prints what each operation costs. With `--baseline`, the two binaries take turns.

    --set nodes=5 --set partitions=32 --set bench="--users 4000 --durable"
    --set faults=1 --set bench="--users 100000"      # also a killed node, an erasure batch, a backup and its restore
    --set steady=20 --set bench="--users 1000000"    # also 20 minutes with deletes, a killed node and an erasure batch
"""

import contextlib
import json
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from benchmarks.rig import MESSENGER_SETTLE_S, messenger_cluster, messenger_command
from kit import programs
from kit.api import path
from kit.cluster import Cluster, Node
from report import wait_until

pytestmark = pytest.mark.timeout(0)

# The limit of a backup, a restore or an erasure with millions of users.
COMMAND_S = 7200


@contextlib.contextmanager
def bench(magpie: Path, cluster: Cluster, flags: str) -> Iterator[None]:
    """Runs the workload beside the block, and then prints its report."""
    with subprocess.Popen(messenger_command(magpie, cluster, flags), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield
            show(json.loads(process.communicate()[0]))
        finally:
            process.kill()


def show(report: dict[str, Any]) -> None:
    for phase in report["phases"]:
        print(f"  {phase['name']:<12}{phase['count']:>10} in {phase['seconds']:7.1f} s, {phase['cpu_us_each'] or 0:8.0f} us each;"
            f" PUBACK p99 {phase['puback']['p99_ms']:5.0f}, max {phase['puback']['max_ms']:5.0f} ms; not ready {phase['readiness_failures']}")
    print(f"  MiB {[it >> 20 for it in report['resident_bytes']]} {report['devices']} {report['failure'] or ''}")


@contextlib.contextmanager
def messages(magpie: Path, cluster: Cluster, flags: str, duration: str) -> Iterator[None]:
    """The block begins when the devices send messages. Afterwards, they all disconnect at once."""
    node = cluster.nodes[-1]
    before = node.api.metric("magpie_messages_received_total", qos=1)
    with bench(magpie, cluster, f"{flags} --skip-import --duration {duration}"):
        wait_until("messages are sent", 600, lambda: node.api.metric("magpie_messages_received_total", qos=1) > before + 500, every=1)
        yield


def kill_and_start(node: Node) -> None:
    node.kill()
    time.sleep(20)
    began = time.monotonic()
    node.start()
    wait_until(f"{node.name} is ready", 600, node.is_ready, every=0.5)
    print(f"  {node.name} was killed, and ready {time.monotonic() - began:.0f} s after its start")


@contextlib.contextmanager
def repeated(every_s: float, action: Callable[[], Any]) -> Iterator[list[Any]]:
    """Runs the action beside the block, and collects its results."""
    results: list[Any] = []
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(every_s):
            results.append(action())

    with ThreadPoolExecutor() as pool:
        running = pool.submit(repeat)
        try:
            yield results
        finally:
            ended.set()
        running.result()


def steady(magpie: Path, cluster: Cluster, flags: str, minutes: int) -> None:
    """Messages, markers and deletes. Meanwhile, the last node is killed and a user is erased."""
    *others, victim = cluster.nodes
    api = others[0].api

    def delete() -> None:
        topic = f"bench/chat/deletes/{int(time.monotonic()) % 64}"
        api.call("DELETE", path("messages", topic, api.publish(topic)))

    with (repeated(0.5, lambda: [it.readiness() for it in others]) as readiness,
          repeated(0.1, lambda: [(it.directory / "db.new").exists() for it in cluster.nodes]) as rewriting):
        with messages(magpie, cluster, flags, f"{minutes}m"), repeated(1, delete) as deletes:
            ends = time.monotonic() + 60 * minutes
            time.sleep(10 * minutes)
            kill_and_start(victim)
            time.sleep(10 * minutes)
            # This user has memberships, and the workload does not need it.
            api.call("POST", "/memberships", {"add": [{"user": "bench-erased", "filter": "bench/chat/g/0"}]})
            erase(cluster, "bench-erased")
            time.sleep(max(0, ends - time.monotonic()))
        time.sleep(30)
    failed = [it for answers in readiness for it in answers if it[0] != 200]
    shares = ", ".join(f"{sum(node) / len(node):.2%}" for node in zip(*rewriting, strict=True))
    print(f"  {len(deletes)} deletes; stores being rewritten for {shares} of the time; {len(failed)} failures in {len(readiness)} readiness rounds")
    assert not failed, f"other nodes failed readiness checks: {set(failed)}"


def erase(cluster: Cluster, user: str) -> None:
    began, before = time.monotonic(), cluster.cpu_s()
    cluster.nodes[0].ctl("user", "erase", user, "--messages", "--wait", "--yes", seconds=COMMAND_S)
    print(f"  one erasure batch: {time.monotonic() - began:.0f} s, {cluster.cpu_s() - before:.0f} s of CPU")


def back_up(cluster: Cluster, backup: Path) -> None:
    began = time.monotonic()
    cluster.nodes[0].ctl("backup", backup, seconds=COMMAND_S)
    print(f"  backup: {time.monotonic() - began:.0f} s, {backup.stat().st_size >> 20} MiB")


def restore(magpie: Path, backup: Path, partitions: int, flags: str) -> None:
    cluster, began = messenger_cluster(magpie, 1, partitions), time.monotonic()
    node, = cluster.nodes
    programs.run([magpie, "restore", backup, "--data-dir", node.directory], COMMAND_S)
    # `with cluster` would not wait long enough for so much data.
    try:
        node.start()
        cluster.wait_ready(600)
        print(f"  restored and ready after {time.monotonic() - began:.0f} s")
        with bench(magpie, cluster, f"{flags} --skip-import --online 1000"):
            pass
        print(f"  {cluster.metric('magpie_memberships'):.0f} memberships")
    finally:
        cluster.__exit__(None, None, None)


def test_scale_out(magpie, binaries, parameter, tmp_path):
    nodes = parameter("nodes", 3)
    partitions = parameter("partitions", 8)
    flags = parameter("bench", "")
    minutes = parameter("steady", 0)
    has_faults = parameter("faults", 0)
    backup = tmp_path / "magpie.backup"
    for binary in binaries * parameter("rounds", 1):
        print(f"{binary}: {nodes} nodes, {partitions} partitions {flags}")
        with messenger_cluster(binary, nodes, partitions) as cluster:
            time.sleep(MESSENGER_SETTLE_S)
            with bench(magpie, cluster, flags):
                pass
            store = [[int(it.api.metric(f"magpie_store_{name}")) for it in cluster.nodes] for name in ("file_bytes", "live_bytes", "rewrites_total")]
            print(f"  store: file MiB {[it >> 20 for it in store[0]]}, live MiB {[it >> 20 for it in store[1]]}, rewrites {store[2]}")
            if minutes:
                steady(magpie, cluster, flags, minutes)
            if has_faults:
                with messages(magpie, cluster, flags, "90s"):
                    kill_and_start(cluster.nodes[-1])
                erase(cluster, "bench-probe")
                back_up(cluster, backup)
        if has_faults:
            restore(binary, backup, partitions, flags)
            backup.unlink()
