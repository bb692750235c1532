"""Measures what a large backlog costs each node. It needs Linux.

Offline sessions get random messages. Then a tenth of them at a time connects and drains, and as many new messages arrive for all. Each session checks
that it gets all of its messages in order. In the end a node is killed, a topic is erased, and in a cluster a node is replaced.
"""

import dataclasses
import os
import random
import selectors
import shutil
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

import packets
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client, pipeline
from report import wait_until

pytestmark = pytest.mark.timeout(0)

MIB = 1 << 20
SESSIONS = 5000
ROUNDS = 10
PUBLISHERS = 12
# Below the broker's Receive Maximum.
WINDOW = 250


def topic(session: int) -> bytes:
    return b"inbox/%05d" % session


class Backlog:
    """Message number n is for the session n modulo their number, and its payload begins with n."""

    def __init__(self, nodes: list[Node], payload_bytes: int):
        self.nodes, self.payload_bytes = nodes, payload_bytes
        self.noise = random.Random(1).randbytes(MIB + payload_bytes)
        self.sent = 0
        self.next = list(range(SESSIONS))
        for session in range(SESSIONS):
            raw = self.connect(session)
            raw.subscribe(topic(session), qos=1)
            raw.close()

    def connect(self, session: int) -> Client:
        port = self.nodes[session % len(self.nodes)].mqtt
        return Client(port, f"phone-{session}", clean=False, keep_alive_s=0, properties=packets.session_expiry(86_400))

    def publish(self, count: int) -> None:
        """Returns when all are acknowledged. The windows in flight have different sessions, which keeps each session's messages in order."""
        head = packets.publish(topic(0), bytes(self.payload_bytes), 1)[: -(len(topic(0)) + 3 + self.payload_bytes)]
        heads = [head + topic(session) for session in range(SESSIONS)]
        pack, rest = struct.Struct("!HxQ").pack, self.payload_bytes - 8
        end = self.sent + count

        def window(first: int) -> tuple[int, bytes]:
            parts = []
            for packet_id, number in enumerate(range(first, min(first + WINDOW, end)), 1):
                at = number * 7919 % MIB
                parts += (heads[number % SESSIONS], pack(packet_id, number), self.noise[at : at + rest])
            return len(parts) // 3, b"".join(parts)

        clients = [Client(self.nodes[number % len(self.nodes)].mqtt, f"backend-{number}", keep_alive_s=0) for number in range(PUBLISHERS)]
        pipeline(clients, map(window, range(self.sent, end, WINDOW)))
        self.sent = end

    def drain(self, sessions: range) -> int:
        """Returns the number of messages."""
        drained, after_topic = 0, 2 + len(topic(0))
        with selectors.DefaultSelector() as selector:
            for session in sessions:
                raw = self.connect(session)
                selector.register(raw.socket, selectors.EVENT_READ, (session, raw))
            # A connection may have read messages together with its CONNACK.
            ready = [(key, False) for key in selector.get_map().values()]
            while selector.get_map():
                assert ready, "no queued message arrived for a minute"
                for key, is_readable in ready:
                    session, raw = key.data
                    data = raw.socket.recv(MIB) if is_readable else b""
                    assert data or not is_readable, f"phone-{session} was disconnected"
                    received, raw.read = packets.split(raw.read + data)
                    for _, body in received:
                        number = int.from_bytes(body[after_topic + 3 : after_topic + 11])
                        assert number == self.next[session], f"phone-{session} got message {number}, and not {self.next[session]}"
                        self.next[session] += SESSIONS
                    raw.socket.sendall(b"".join([b"\x40\x02" + body[after_topic : after_topic + 2] for _, body in received]))
                    drained += len(received)
                    if self.next[session] >= self.sent:
                        selector.unregister(raw.socket)
                        raw.send(packets.packet(packets.DISCONNECT, b""))
                        raw.until_closed(60)
                        raw.close()
                ready = [(key, True) for key, _ in selector.select(60 if selector.get_map() else 0)]
        return drained


def disk_bytes(node: Node) -> int:
    total = 0
    for directory, _, names in os.walk(node.directory):
        for name in names:
            with suppress(FileNotFoundError):
                total += os.stat(os.path.join(directory, name)).st_blocks * 512
    return total


def device_bytes(directory: Path) -> int:
    """What was written to the directory's block device. `/proc/PID/io` would count a whole large folio for each small write."""
    os.sync()
    device = directory.stat().st_dev
    return int(Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()[6]) * 512


@contextmanager
def sampled(measure: Callable[[], float], every_s: float) -> Iterator[list[float]]:
    samples: list[float] = []
    done = threading.Event()

    def run() -> None:
        while not done.wait(every_s):
            samples.append(measure())

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield samples
    finally:
        done.set()
        thread.join()


def churn(cluster: Cluster, load: Backlog, messages: int) -> None:
    nodes, written = cluster.nodes, device_bytes(cluster.home)
    with sampled(lambda: max(map(disk_bytes, nodes)), 0.5) as disk:
        began = time.monotonic()
        load.publish(messages)
        filled, cpu = time.monotonic(), cluster.cpu_s()
        for tenth in range(ROUNDS):
            load.publish(load.drain(range(tenth, SESSIONS, ROUNDS)))
        cpu, written = cluster.cpu_s() - cpu, device_bytes(cluster.home) - written
    print(f"{messages:,} messages queued in {filled - began:.0f} s, and {load.sent - messages:,} drained and sent in {time.monotonic() - filled:.0f} s")
    print(f"data directory, peak: {max(disk) / MIB:,.0f} MiB")
    print(f"memory, peak: {max(node.memory_bytes('VmHWM') for node in nodes) / MIB:,.0f} MiB")
    print(f"bytes written to the device per payload byte: {written / len(nodes) / load.sent / load.payload_bytes:.1f}")
    print(f"CPU per message, sent and drained: {cpu / len(nodes) / (load.sent - messages) * 1e6:.0f} us")


def restart(node: Node, load: Backlog) -> None:
    node.kill()
    began = time.monotonic()
    node.start()
    wait_until("the node is ready", 600, node.is_ready)
    Client(node.mqtt, "first").close()
    connected = time.monotonic() - began
    # A session of this node, whose acknowledgements were stored long ago.
    load.drain(range(1))
    print(f"after kill -9: the first CONNECT after {connected:.1f} s, and a queue drained after {time.monotonic() - began:.1f} s")
    time.sleep(5)
    print(f"memory after the restart: {node.memory_bytes() / MIB:,.0f} MiB")


def erase(cluster: Cluster) -> None:
    began, written = time.monotonic(), device_bytes(cluster.home)
    dataclasses.replace(cluster.nodes[0].api, seconds=900).call("DELETE", "/messages/inbox%2F00001?wait=true")
    written = (device_bytes(cluster.home) - written) / len(cluster.nodes)
    print(f"an erasure leaves the disks in {time.monotonic() - began:.1f} s, and writes {written / MIB:,.0f} MiB")


def replace(cluster: Cluster) -> None:
    probe, node = Client(cluster.nodes[0].mqtt, "probe", keep_alive_s=0), cluster.nodes[-1]
    numbers = iter(range(1 << 62))

    def acknowledgement_s() -> float:
        began = time.monotonic()
        probe.publish(f"probe/{next(numbers) % 100}", b"x", seconds=60)
        return time.monotonic() - began

    def is_down() -> bool:
        return any(member["state"] == "down" for member in cluster.nodes[0].status()["members"])

    def is_in_sync() -> bool:
        return node.is_ready() and node.api.request("GET", "/syncedz").status == 200 and not node.status()["under_replicated_partitions"]

    node.kill()
    shutil.rmtree(node.directory)
    wait_until("the node is declared down", 60, is_down)
    with sampled(acknowledgement_s, 0.01) as waits:
        node.start()
        took = wait_until("the replacement is in sync", 900, is_in_sync, every=0.25)
    print(f"an empty replacement is in sync after {took:.0f} s, and the slowest acknowledgement meanwhile takes {max(waits) * 1000:.0f} ms")


def test_backlog(magpie, parameter):
    nodes = parameter("nodes", 3)
    payload_bytes = parameter("payload_bytes", 1024)
    assert nodes in (1, 3) and payload_bytes >= 8, "the backlog needs 1 or 3 nodes, and payloads of at least 8 bytes"
    messages = parameter("queued_mib", 1000) * MIB // payload_bytes
    assert messages >= SESSIONS * ROUNDS, f"the backlog needs at least {SESSIONS * ROUNDS:,} messages"
    with Cluster(magpie, nodes) as cluster:
        load = Backlog(cluster.nodes, payload_bytes)
        churn(cluster, load, messages)
        restart(cluster.nodes[0], load)
        erase(cluster)
        if nodes > 1:
            replace(cluster)
        load.drain(range(2, SESSIONS, ROUNDS))
