"""What retained messages and their readers cost in memory: at rest, and at the peaks of a node's own work. It needs Linux.

`--set retained_mib=N` changes the amount of data. The figures are resident memory, so they leave out the kernel's socket buffers.
"""

import dataclasses
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

import packets
from kit.cluster import CALM, STEADY, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.release

Record = Callable[..., None]

MIB = 1 << 20
BYTES_PER_RETAINED_BYTE = 1.3
# What a node may take besides its retained messages, at any moment.
BASE_MIB = 256
PARTITIONS = 8
DEVICES = 60
IMAGE_BYTES = 5 * MIB
DEVICES_MIB = 40


def retain(node: Node, numbers: range, payload: bytes) -> None:
    """Publishes as fast as the cluster acknowledges, with up to 4 MiB in flight."""
    publisher = Client(node.mqtt, "camera", 4, keep_alive_s=0)
    window = min(200, 4 * MIB // len(payload))
    for at in range(0, len(numbers), window):
        some = numbers[at : at + window]
        publisher.send(b"".join(packets.publish(f"picture/{it}", payload, 1, 1 + it % window, 4, retain=True) for it in some), 60)
        publisher.await_acknowledgements(len(some))
    publisher.disconnect()


def await_checkpoints(nodes: list[Node]) -> None:
    """Waits until the stores have all retained messages, and the log's cache has expired."""

    retained = sum(it.api.metric("magpie_retained_bytes") for it in nodes)
    wait_until("the stores have the messages", 120, lambda: all(it.api.metric("magpie_store_live_bytes") >= retained for it in nodes), every=1)
    time.sleep(7)


def resident_mib(nodes: list[Node], field: str = "VmRSS") -> float:
    return max(node.memory_bytes(field) for node in nodes) / MIB


def reset_peaks(nodes: list[Node]) -> None:
    for node in nodes:
        Path(f"/proc/{node.process.pid}/clear_refs").write_text("5")


def peak_mib(command: list[object]) -> float:
    """Runs a command, which must succeed."""
    with subprocess.Popen([str(it) for it in command], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    assert status == 0, f"{command} has failed"
    return usage.ru_maxrss / 1024


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("payload_bytes", [3000, 50_000, 1_000_000])
def test_a_retained_byte_is_in_memory_once(
    magpie: Path, is_baseline: bool, record: Record, parameter: Callable[[str, int], int], random: Random, payload_bytes: int,
) -> None:
    count = parameter("retained_mib", 400) * MIB // payload_bytes
    data_mib = count * payload_bytes / MIB
    payload = random.randbytes(payload_bytes)
    name = f"{data_mib:.0f} MiB of retained messages of {payload_bytes:,} bytes"
    limit_mib = round(BASE_MIB + BYTES_PER_RETAINED_BYTE * data_mib)

    @contextmanager
    def peak_of(what: str, nodes: list[Node]) -> Iterator[None]:
        reset_peaks([it for it in nodes if it.process.poll() is None])
        yield
        record(f"{name}: peak {what}", resident_mib(nodes, "VmHWM"), "MiB", at_most=limit_mib)

    settings: dict[str, object] = {"partitions": PARTITIONS, "cluster.log_retain": "25s", "cluster.log_hold": "0s"}
    if not is_baseline:
        # The node sizes its buffers by its limit. The data stays far below the limit, so that nothing is refused or slowed down.
        settings["memory_max"] = f"{round(3 * data_mib)}MiB"
    with Cluster(magpie, defaults=STEADY, settings=settings) as cluster:
        nodes = cluster.nodes
        first, _, last = nodes
        record("memory of an empty node", resident_mib(nodes), "MiB")
        record("memory of an empty node, without the program's code", resident_mib(nodes, "RssAnon"), "MiB")
        with peak_of("while they are published", nodes):
            retain(first, range(count // 4), payload)
            await_checkpoints(nodes)
            quarter_mib = resident_mib(nodes)
            retain(first, range(count // 4, count), payload)
            await_checkpoints(nodes)
        record(f"{name}: at rest", resident_mib(nodes), "MiB")
        record(f"{name}: at rest, without the program's code", resident_mib(nodes, "RssAnon"), "MiB")
        record(f"{name}: memory per byte of the last three quarters", (resident_mib(nodes) - quarter_mib) / (data_mib * 3 / 4), at_most=BYTES_PER_RETAINED_BYTE)

        with peak_of("in a backup", nodes):
            first.ctl("backup", cluster.home / "backup", seconds=300)
        restored = peak_mib([magpie, "restore", cluster.home / "backup", "--data-dir", cluster.home / "restored"])
        record(f"{name}: peak of a restore", restored, "MiB", at_most=limit_mib)

        with peak_of("in a rewrite of the store", nodes):
            rewrites = [it.api.metric("magpie_store_rewrites_total") for it in nodes]
            dataclasses.replace(first.api, seconds=300).call("DELETE", "/messages/picture%2F0?wait=true")
            assert all(it.api.metric("magpie_store_rewrites_total") > before for it, before in zip(nodes, rewrites, strict=True))

        last.kill()
        with peak_of("in a restart", [last]):
            last.start()
            wait_until("the node has caught up", 600, lambda: last.is_ready() and last.is_synced(), every=0.5)

        last.kill()
        retain(first, range(count // 8), payload[::-1])
        with peak_of("while snapshots are sent", nodes[:2]), peak_of("while snapshots are installed", [last]):
            # The next checkpoints let the others purge what the node has missed.
            time.sleep(45)
            last.start()
            wait_until("the node has caught up", 600, lambda: last.is_ready() and last.is_synced(), every=0.5)
            wait_until("the replaced rows are dropped", 120, lambda: last.api.metric("magpie_store_live_bytes") < 1.1 * data_mib * MIB, every=1)
        snapshots = last.log.read_text().count("snapshot installed")
        assert is_baseline or snapshots > PARTITIONS // 2, "the node has caught up mostly from the log"


def device(node: Node, number: int) -> Client:
    """Connects with a persistent session."""
    return Client(node.mqtt, f"device-{number}", 4, clean=False, keep_alive_s=0)


@pytest.mark.parametrize("has_replica", [True, False], ids=["replica", "no_replica"])
@pytest.mark.parametrize("way", ["live", "retained", "queued", "queued_in_files"])
def test_slow_devices_share_one_image(magpie: Path, record: Record, random: Random, way: str, has_replica: bool) -> None:
    settings: dict[str, object] = {"partitions": 1, "session.max_packet_size": "6MiB"} | ({"cluster.log_retain": "1s"} if way == "queued_in_files" else {})
    image = random.randbytes(IMAGE_BYTES)
    with Cluster(magpie, 1 if has_replica else 4, defaults=CALM, settings=settings) as cluster:
        nodes = cluster.nodes
        if not has_replica:
            wait_until("the partition has its replicas", 60, lambda: sorted(len(it.replicas()) for it in nodes) == [1, 2, 2, 2], every=0.5)
        node = min(nodes, key=lambda it: len(it.replicas()))
        publisher = Client(node.mqtt, "backend", 4, keep_alive_s=0)
        devices = [device(node, number) for number in range(DEVICES)]
        for it in devices if way != "retained" else []:
            it.subscribe("firmware", qos=1)
            if way != "live":
                it.disconnect()

        def publish() -> None:
            publisher.send(packets.publish("firmware", image, 1, version=4, retain=way == "retained"))
            publisher.await_acknowledgements(1)

        if way != "live":
            publish()
        if way == "queued_in_files":
            wait_until("the image has left the log", 120, lambda: cluster.metric("magpie_payload_file_bytes") >= IMAGE_BYTES * min(len(nodes), 3), every=0.5)
            time.sleep(3)
        reset_peaks(nodes)
        before = [it.memory_bytes() for it in nodes]
        if way == "live":
            publish()
        elif way == "retained":
            for it in devices:
                it.send(packets.subscribe(["firmware"], qos=1, version=4))
        else:
            devices = [device(node, number) for number in range(DEVICES)]
        wait_until("the node is sending to all devices", 60, lambda: node.api.metric("magpie_messages_sent_total") >= DEVICES)
        for it in devices:
            assert it.receive(packets.PUBLISH).payload == image
        grown = max(it.memory_bytes("VmHWM") - base for it, base in zip(nodes, before, strict=True))
        name = f"memory for {DEVICES} slow devices that fetch 5 MiB, {way.replace('_', ' ')}, on a node {'with' if has_replica else 'without'} a replica"
        record(name, grown / MIB, "MiB", at_most=DEVICES_MIB)
