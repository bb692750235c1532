"""Measures how long a bystander waits for its PUBACKs on three nodes, while one background job after the other runs.

The bystander sends 200 messages a second to all partitions, whether or not the earlier ones are acknowledged. The jobs build on each other's data.
`--set only=TEXT,TEXT` runs those whose title has such a text. Without it and without `--baseline`, the table is written into the manual.
"""

import contextlib
import itertools
import multiprocessing
import shutil
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Event
from pathlib import Path

import pytest

import packets
from benchmarks.comparison import pages
from benchmarks.rig import started
from kit import programs
from kit.cluster import DEFAULT_PARTITIONS, Cluster
from kit.mqtt.blocking import Client, pipeline
from report import wait_until
from resilience.healing.replicas import await_down, await_replicas

pytestmark = pytest.mark.timeout(0)

BYSTANDER_RATE = 200
LOAD_RATE = 20_000
WINDOW = 100
TOPICS = 30_000
RETAINED = 500_000
SCANNERS = 200
MEMBERSHIPS = 300_000
TLS_CLIENTS = 15_000
# The checkpoints that the load has caused end within this time.
CHECKPOINT_S = 12


def stand_by(port: int, is_over: Event, results: Connection) -> None:
    """Runs in its own process, so that the jobs cannot delay it. Reports the milliseconds from each message's due time to its PUBACK."""
    client = Client(port, "bystander")
    began = time.monotonic()

    def send() -> None:
        for number in itertools.count():
            time.sleep(max(0, began + number / BYSTANDER_RATE - time.monotonic()))
            client.send(packets.publish(f"bystander/{number % 64}", bytes(64), 1, number % 65_535 + 1))

    threading.Thread(target=send, daemon=True).start()
    results.send([])
    waits = list[float]()
    while not is_over.is_set():
        client.await_acknowledgements(1)
        waits.append((time.monotonic() - began - len(waits) / BYSTANDER_RATE) * 1000)
    results.send(waits)


@contextlib.contextmanager
def bystander(cluster: Cluster) -> Iterator[list[float]]:
    """The list has the sorted waits after the block."""
    is_over = multiprocessing.Event()
    received, sent = multiprocessing.Pipe()
    process = multiprocessing.Process(target=stand_by, args=(cluster.nodes[0].mqtt, is_over, sent), daemon=True)
    process.start()
    sent.close()
    waits = received.recv()
    yield waits
    is_over.set()
    waits += sorted(received.recv())
    process.join()


def windows(topics: list[str], payload_bytes: int, retain: bool = False) -> list[tuple[int, bytes]]:
    def encode(batch: list[str]) -> bytes:
        return b"".join(packets.publish(topic, bytes(payload_bytes), 1, number, retain=retain) for number, topic in enumerate(batch, 1))

    return [(WINDOW, encode(topics[at:at + WINDOW])) for at in range(0, len(topics), WINDOW)]


def publish(cluster: Cluster, load: Iterable[tuple[int, bytes]], clients: int = 30) -> None:
    pipeline([Client(cluster.nodes[number % 3].mqtt, f"load{number}") for number in range(clients)], load)


def paced(load: list[tuple[int, bytes]], seconds: int) -> Iterator[tuple[int, bytes]]:
    began = time.monotonic()
    for number, window in zip(range(seconds * LOAD_RATE // WINDOW), itertools.cycle(load)):
        time.sleep(max(0, began + number * WINDOW / LOAD_RATE - time.monotonic()))
        yield window


def jobs(cluster: Cluster, tls_ports: list[int], generator: Path) -> dict[str, Callable[[], object]]:
    """Each job's title, and a function that returns when it is done."""
    first, _, last = cluster.nodes
    plain = windows([f"plain/{it}" for it in range(TOPICS)], 64)
    chats = windows([f"chat/{it}" for it in range(TOPICS)], 300)
    retained = windows([f"last/{it}/state" for it in range(RETAINED)], 64, retain=True)

    def fill_history() -> None:
        first.api.keep_history()
        publish(cluster, paced(chats, 20))

    def retain() -> None:
        began = time.monotonic()
        # The load has no pauses. With more in flight, the bystander would only measure that queue.
        publish(cluster, retained, clients=3)
        print(f"  {RETAINED / (time.monotonic() - began):,.0f} retained topics a second")
        time.sleep(CHECKPOINT_S)

    def scan() -> None:
        clients = [Client(cluster.nodes[number % 3].mqtt, f"scanner{number}") for number in range(SCANNERS)]
        for client in clients:
            client.send(packets.subscribe(["$caught-up", "last/+/alarm"]))
        disconnected = 0
        for client in clients:
            with contextlib.closing(client):
                try:
                    client.receive(packets.PUBLISH, 120)
                except (packets.Closed, OSError):
                    disconnected += 1
        print(f"  {disconnected} of {SCANNERS} subscribers were disconnected")

    def erase() -> None:
        rewrites = cluster.metric("magpie_store_rewrites_total")
        for number in range(0, TOPICS, TOPICS // 50):
            first.ctl("erasure", "topic", f"chat/{number}", "--yes")
        first.ctl("erasure", "flush", seconds=600)
        wait_until("each store is rewritten", 60, lambda: cluster.metric("magpie_store_rewrites_total") >= rewrites + 3)

    def rebuild() -> None:
        last.start()
        await_replicas(cluster.nodes, DEFAULT_PARTITIONS)

    def storm() -> None:
        hosts = ",".join(f"127.0.0.1:{port}" for port in tls_ports)
        flags = f"--clients {TLS_CLIENTS} --window 1000 --hold 1s --hosts {hosts} --cafile {cluster.home / 'ca.pem'}"
        programs.run([generator, "bench", "connect", *flags.split()], 300)

    return {
        "A new cluster's first 5 s": lambda: time.sleep(5),
        "Nothing": lambda: time.sleep(5),
        f"{LOAD_RATE:,} plain messages a second": lambda: publish(cluster, paced(plain, 8)),
        f"The same into history, with 300 bytes and {TOPICS:,} topics": fill_history,
        f"{RETAINED:,} new retained topics, and their checkpoints": retain,
        f"{SCANNERS} subscribers scan those topics with `last/+/alarm`": scan,
        "A backup of that data, to the same disk": lambda: first.ctl("backup", cluster.home / "backup", seconds=600),
        "An erasure, which rewrites history, the log and the store": erase,
        f"An import of {MEMBERSHIPS:,} memberships": lambda: first.api.join((f"user{it // 50}", f"chat/{it % TOPICS}") for it in range(MEMBERSHIPS)),
        f"{TLS_CLIENTS:,} TLS clients connect": storm,
        "A rebuild of one node's replicas": rebuild,
    }


def lose_last_node(cluster: Cluster) -> None:
    first, _, last = cluster.nodes
    last.kill()
    shutil.rmtree(last.directory)
    await_down(first, last)
    first.ctl("remove", last.name)


def measure(binary: Path, generator: Path, only: list[str]) -> list[list[str]]:
    cluster = Cluster(binary, 3)
    work = jobs(cluster, [int(it) for it in cluster.listen("tls")], generator)
    rows = []
    with started(cluster):
        for title, job in work.items():
            if not any(text in title for text in only):
                continue
            if "rebuild" in title:
                lose_last_node(cluster)
            running = [node for node in cluster.nodes if node.process.poll() is None]
            began, cpu_s = time.monotonic(), sum(node.cpu_s() for node in running)
            with bystander(cluster) as waits:
                job()
            cpu_s = sum(node.cpu_s() for node in running) - cpu_s
            rows.append([title, *(f"{pages.number(it)} ms" for it in (waits[len(waits) * 99 // 100], waits[-1]))])
            print(f"{', '.join(rows[-1])}; {time.monotonic() - began:.1f} s, and {cpu_s:.1f} s of CPU time")
    return rows


def test_stalls(binaries, parameter):
    only = parameter("only", "")
    for binary in binaries:
        print(f"\n{binary}: the 99th percentile, and the longest wait")
        rows = measure(binary, binaries[-1], only.split(","))
    if not only and len(binaries) == 1:
        pages.fill({"stalls": pages.table(["Meanwhile", "99th percentile", "Longest"], rows)})
