"""Measures backup and restore with many sessions.

It creates the sessions with one queued message each, and prints the time and peak memory of both commands, and the latency of
acknowledgements with and without a backup. Run it again with a tenth of the sessions to see how the memory grows.
"""

import asyncio
import contextlib
import json
import os
import resource
import time
from pathlib import Path

import pytest

import packets
from benchmarks.probing import measure, probed
from kit import programs
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client

pytestmark = pytest.mark.timeout(0)

CONCURRENT_CLIENTS = 2000
RETRIES = 30
PUBLISH_WINDOW = 100
# The cluster finishes the checkpoints of the setup in this time.
SETTLE_S = 35


async def create_sessions(ports: list[int], count: int) -> None:
    async def create(number: int, source: str) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", ports[number % len(ports)], local_addr=(source, 0))
        with contextlib.closing(writer):
            writer.write(packets.connect(f"device-{number}", 4, clean=False) + packets.subscribe([f"inbox/{number}"], qos=1, version=4))
            answers = await reader.readexactly(9)
            assert answers[3] == 0 and answers[8] == 1, f"device-{number} was refused: {answers.hex()}"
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


def measure_backup(nodes: list[Node], file: Path, idle_s: float) -> None:
    print(probed(nodes[1], lambda: time.sleep(idle_s)))
    for node in nodes:
        # This resets the peak.
        Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")
    before = [node.memory_bytes() for node in nodes]
    print("backup:", probed(nodes[1], lambda: measure([nodes[0].magpie, "ctl", "backup", file], nodes[0].ctl_variables)))
    for node, resident in zip(nodes, before, strict=True):
        print(f"{node.name}: {resident >> 20} MiB before the backup, peak {(node.memory_bytes('VmHWM') - resident) >> 20:+} MiB")


def test_restore_sessions(magpie, parameter):
    """`history=1` also keeps the messages in history. `partitions` is the number to restore to, and `idle_s` the time without a backup."""
    sessions = parameter("sessions", 1_000_000)
    has_history = bool(parameter("history", 0))
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    cluster = Cluster(magpie)
    file = cluster.home / "magpie.backup"
    with cluster.keeping_home():
        with cluster:
            asyncio.run(create_sessions([node.mqtt for node in cluster.nodes], sessions))
            if has_history:
                cluster.nodes[0].ctl("history", "set", "inbox/#", "--for", "1d")
            queue_messages(cluster.nodes[0].mqtt, sessions, parameter("payload_bytes", 100))
            time.sleep(SETTLE_S)
            measure_backup(cluster.nodes, file, parameter("idle_s", 30.0))
        found = json.loads(programs.output([magpie, "inspect", "--json", file], 1800))
        assert found["sessions"] == sessions <= found["messages"]
        assert found["history_messages"] == has_history * sessions
        print(f"file: {found['sessions']} sessions, {found['bytes'] / 2**20:.1f} MiB, rows uncompressed {found['uncompressed_bytes'] / 2**20:.1f} MiB")
        print("restore:", measure([magpie, "restore", file, "--partitions", parameter("partitions", 8), "--data-dir", cluster.home / "restored"]))
