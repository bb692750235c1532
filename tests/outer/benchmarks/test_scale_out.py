#!/usr/bin/env python3
"""Runs `magpie bench messenger` on fresh clusters of one or more binaries, in turn, and prints what each operation costs.

    tests/outer/scale_out.py OLD NEW --rounds 3                             # the last binary generates the load
    tests/outer/scale_out.py NEW --nodes 5 --partitions 32 -- --users 4000 --durable
    tests/outer/scale_out.py NEW --faults -- --users 100000                 # also a killed node, an erasure batch, a backup and its restore
    tests/outer/scale_out.py NEW --steady 20 -- --users 1000000             # also 20 minutes with deletes, a killed node and an erasure batch
"""

import argparse
import contextlib
import json
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import quote

from chats.rig import call, send
from nodes import Cluster, Node, http
from report import check, say, wait_until

SETTINGS = {"CLUSTER__CHATS": "true", "CLUSTER__MEMBER_PUSH_FILTERS": "bench/chat/#", "CLUSTER__MEMBERSHIPS_MAX": "100000000"}
SECRET = "a secret of more than thirty-two bytes"
# Leaders have moved to their preferred nodes by then.
SETTLE_S = 6


def cluster_of(magpie: Path, nodes: int, partitions: int) -> Cluster:
    cluster = Cluster(magpie, nodes, ("--partitions", str(partitions)))
    (cluster.home / "jwt").write_text(SECRET)
    for node in cluster.nodes:
        node.environment = {f"MAGPIE_{name}": value for name, value in {**SETTINGS, "AUTH__JWT_SECRET_FILE": str(cluster.home / "jwt")}.items()}
    return cluster


def api(cluster: Cluster) -> list[str]:
    return ["--http", f"127.0.0.1:{cluster.nodes[0].http}", "--token-file", str(cluster.home / "token")]


def bench_command(magpie: Path, cluster: Cluster, flags: list[str]) -> list[str]:
    nodes = cluster.nodes
    command = [str(magpie), "bench", "messenger", "--json", *api(cluster), "--jwt-secret-file", str(cluster.home / "jwt"), *flags]
    command += ["--hosts", ",".join(f"127.0.0.1:{it.mqtt}" for it in nodes), "--pid", ",".join(str(it.process.pid) for it in nodes)]
    return command + [f"--other-http=127.0.0.1:{it.http}" for it in nodes[1:]]


@contextlib.contextmanager
def bench(magpie: Path, cluster: Cluster, flags: list[str]) -> Iterator[None]:
    """Runs the workload beside the block, and then prints its report."""
    with subprocess.Popen(bench_command(magpie, cluster, flags), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield
            show(json.loads(process.communicate()[0]))
        finally:
            process.kill()


def show(report: dict[str, Any]) -> None:
    for phase in report["phases"]:
        say(f"  {phase['name']:<12}{phase['count']:>10} in {phase['seconds']:7.1f} s, {phase['cpu_us_each'] or 0:8.0f} us each;"
            f" PUBACK p99 {phase['puback']['p99_ms']:5.0f}, max {phase['puback']['max_ms']:5.0f} ms; not ready {phase['readiness_failures']}")
    say(f"  MiB {[it >> 20 for it in report['resident_bytes']]} {report['devices']} {report['failure'] or ''}")


def cpu_s(cluster: Cluster) -> float:
    return sum(int(it) for node in cluster.nodes for it in Path(f"/proc/{node.process.pid}/stat").read_text().split()[13:15]) / 100


def ctl(magpie: Path, cluster: Cluster, *arguments: str) -> Any:
    done = subprocess.run([magpie, "ctl", *api(cluster), "--json", *arguments], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, check=True)
    return json.loads(done.stdout)


def metric(node: Node, name: str) -> float:
    _, text = http(node.http, "/metrics", token=node.token, seconds=30)
    return sum(float(line.split()[-1]) for line in text.splitlines() if line.startswith((f"{name}{{", f"{name} ")))


@contextlib.contextmanager
def messages(magpie: Path, cluster: Cluster, flags: list[str], duration: str) -> Iterator[None]:
    """The block begins when the devices send messages. Afterwards, they all disconnect at once."""
    node = cluster.nodes[-1]
    before = metric(node, 'magpie_messages_received_total{qos="1"}')
    with bench(magpie, cluster, [*flags, "--skip-import", "--duration", duration]):
        wait_until("messages are sent", 600, lambda: metric(node, 'magpie_messages_received_total{qos="1"}') > before + 500, every=1)
        yield


def kill_and_start(node: Node) -> None:
    node.kill()
    time.sleep(20)
    began = time.monotonic()
    node.start()
    wait_until(f"{node.name} is ready", 600, node.is_ready, every=0.5)
    say(f"  {node.name} was killed, and ready {time.monotonic() - began:.0f} s after its start")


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


def steady(magpie: Path, cluster: Cluster, flags: list[str], minutes: int) -> None:
    """Messages, markers and deletes. Meanwhile, the last node is killed and a user is erased."""
    *others, victim = cluster.nodes

    def delete() -> None:
        topic = f"bench/chat/deletes/{int(time.monotonic()) % 64}"
        call(others[0], "DELETE", f"/messages/{quote(topic, safe='')}/{send(others[0], topic)}")

    with (repeated(0.5, lambda: [it.readiness() for it in others]) as readiness,
          repeated(0.1, lambda: [(it.directory / "db.new").exists() for it in cluster.nodes]) as rewriting):
        with messages(magpie, cluster, flags, f"{minutes}m"), repeated(1, delete) as deletes:
            ends = time.monotonic() + 60 * minutes
            time.sleep(10 * minutes)
            kill_and_start(victim)
            time.sleep(10 * minutes)
            # This user has memberships, and the workload does not need it.
            call(others[0], "POST", "/memberships", {"add": [{"user": "bench-erased", "filter": "bench/chat/g/0"}]})
            erase(magpie, cluster, "bench-erased")
            time.sleep(max(0, ends - time.monotonic()))
        time.sleep(30)
    failed = [it for answers in readiness for it in answers if it[0] != 200]
    shares = ", ".join(f"{sum(node) / len(node):.2%}" for node in zip(*rewriting, strict=True))
    say(f"  {len(deletes)} deletes; stores being rewritten for {shares} of the time; {len(failed)} failures in {len(readiness)} readiness rounds")
    check(not failed, f"other nodes failed readiness checks: {set(failed)}")


def erase(magpie: Path, cluster: Cluster, user: str) -> None:
    began, before = time.monotonic(), cpu_s(cluster)
    ctl(magpie, cluster, "user", "erase", user, "--messages", "--wait", "--yes")
    say(f"  one erasure batch: {time.monotonic() - began:.0f} s, {cpu_s(cluster) - before:.0f} s of CPU")


def back_up(magpie: Path, cluster: Cluster, backup: Path) -> None:
    began = time.monotonic()
    ctl(magpie, cluster, "backup", str(backup))
    say(f"  backup: {time.monotonic() - began:.0f} s, {backup.stat().st_size >> 20} MiB")


def restore(magpie: Path, backup: Path, partitions: int, flags: list[str]) -> None:
    cluster, began = cluster_of(magpie, 1, partitions), time.monotonic()
    node, = cluster.nodes
    subprocess.run([magpie, "restore", backup, "--data-dir", node.directory], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)
    try:
        node.start()
        cluster.wait_ready(600)
        say(f"  restored and ready after {time.monotonic() - began:.0f} s")
        with bench(magpie, cluster, [*flags, "--skip-import", "--online", "1000"]):
            pass
        say(f"  {metric(node, 'magpie_memberships'):.0f} memberships")
    finally:
        cluster.__exit__(None, None, None)


def main() -> None:
    own, flags = (sys.argv[1:sys.argv.index("--")], sys.argv[sys.argv.index("--") + 1:]) if "--" in sys.argv else (sys.argv[1:], [])
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binaries", nargs="+", type=Path, metavar="BINARY")
    parser.add_argument("--nodes", type=int, default=3)
    parser.add_argument("--partitions", type=int, default=8)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--faults", action="store_true")
    parser.add_argument("--steady", type=int, metavar="MINUTES")
    arguments = parser.parse_args(own)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    newest = arguments.binaries[-1]
    for magpie in arguments.binaries * arguments.rounds:
        say(f"{magpie}: {arguments.nodes} nodes, {arguments.partitions} partitions {' '.join(flags)}")
        with tempfile.TemporaryDirectory(prefix="magpie-backup-") as directory:
            backup = Path(directory) / "magpie.backup"
            with cluster_of(magpie, arguments.nodes, arguments.partitions) as cluster:
                time.sleep(SETTLE_S)
                with bench(newest, cluster, flags):
                    pass
                store = [[int(metric(it, f"magpie_store_{name}")) for it in cluster.nodes] for name in ("file_bytes", "live_bytes", "rewrites_total")]
                say(f"  store: file MiB {[it >> 20 for it in store[0]]}, live MiB {[it >> 20 for it in store[1]]}, rewrites {store[2]}")
                if arguments.steady:
                    steady(newest, cluster, flags, arguments.steady)
                if arguments.faults:
                    with messages(newest, cluster, flags, "90s"):
                        kill_and_start(cluster.nodes[-1])
                    erase(newest, cluster, "bench-probe")
                    back_up(newest, cluster, backup)
            if arguments.faults:
                restore(magpie, backup, arguments.partitions, flags)


if __name__ == "__main__":
    main()
