"""Measures deletes, expiry and scheduled messages on three nodes.

The parameters are `minutes`, `within` for `history.expire_within`, and the number of `scheduled` messages.
"""

import contextlib
import heapq
import random
import struct
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import packets
from kit import programs
from kit.chats import device, take
from kit.cluster import Cluster, Node

pytestmark = pytest.mark.timeout(0)

RATE = 1000
BURST = 20
TOPICS = 1000
MIB = 1 << 20


def usage(node: Node) -> tuple[int, int, int]:
    """The bytes that the node has written, those of its data directory without history, and its resident memory."""
    io = dict(line.split(":") for line in Path(f"/proc/{node.process.pid}/io").read_text().splitlines())
    disk = programs.output(["du", "-sB1", "--exclude=history", node.directory], code=None)
    return int(io["write_bytes"]), int(disk.split()[0]), node.memory_bytes()


def chat(magpie: Path, minutes: int, within: str, has_churn: bool) -> int:
    """Messages of 200 bytes, with ten offline sessions that queue a tenth of them. Returns the bytes that a node wrote in the second half."""
    with Cluster(magpie, settings={"history.expire_within": within, "cluster.message_hold_age": "5m"}).with_chats() as cluster:
        node, rng = cluster.nodes[0], random.Random(1)
        node.api.keep_history(edit_within_s=48 * 3600)
        for number in range(10):
            absent = device(node, f"absent{number}", clean=False)
            absent.subscribe(*(f"chat/{number * 10 + it}" for it in range(10)), qos=1)
            absent.close(in_order=True)
        phone = device(node, "ann", version=5, properties=packets.user_property("magpie-want", "id"))
        deletes: list[tuple[float, str, str, bytes]] = []
        gone: list[bytes] = []
        began, written = time.monotonic(), []
        for burst in range(minutes * 60 * RATE // BURST):
            time.sleep(max(0, began + burst * BURST / RATE - time.monotonic()))
            sent = [(f"chat/{rng.randrange(TOPICS)}", rng.randbytes(100).hex().encode(), rng.random() if has_churn else 1) for _ in range(BURST)]
            batch = [(topic, text, b"\x02" + struct.pack("!I", rng.randint(1, 60)) if luck < 0.1 else b"") for topic, text, luck in sent]
            gone += [text for _, text, luck in sent if luck < 0.001]
            while deletes and deletes[0][0] < time.monotonic():
                _, topic, original, text = heapq.heappop(deletes)
                batch.append((topic, b"", packets.user_property("magpie-deletes", original)))
                gone.append(text)
            phone.send(b"".join(packets.publish(topic, text, 1, number, properties=properties) for number, (topic, text, properties) in enumerate(batch, 1)))
            answers = [phone.expect(packets.PUBACK) for _ in batch]
            assert all(len(it) > 20 and it[2] == 0 for it in answers), f"a message was refused: {answers}"
            for (topic, text, luck), answer in zip(sent, answers, strict=False):
                if 0.1 <= luck < 0.11:
                    heapq.heappush(deletes, (time.monotonic() + rng.uniform(0, 300), topic, answer[-20:].decode(), text))
            if (burst + 1) % (60 * RATE // BURST) == 0:
                total, disk, memory = usage(node)
                written.append(total)
                files = len(list(node.directory.glob("history/*/*.run")))
                print(f"churn {has_churn}, minute {len(written)}: {total // MIB} MiB written, {disk // MIB} MiB beside {files} history files, {memory // MIB} MiB of memory")
        if gone:
            time.sleep(60)
            node.api.call("POST", "/erasures/flush")
            # A file that vanishes would make grep fail.
            for running in cluster.nodes:
                running.stop()
            # grep exits with 1 if no file has a deleted or expired text.
            programs.run(["grep", "-rlFf", "-", cluster.home], 3600, code=1, stdin=b"\n".join(gone).decode())
        return written[-1] - [0, *written][minutes // 2]


def test_disk_writes_with_deletes_and_expiry(magpie: Path, parameter) -> None:
    """1,000 messages a second, of which 1 % are deleted and 10 % expire."""
    minutes = parameter("minutes", 20)
    within = parameter("within", "10m")
    with ThreadPoolExecutor() as pool:
        plain, churned = pool.map(lambda has_churn: chat(magpie, minutes, within, has_churn), (False, True))
    print(f"{churned // MIB} MiB written in place of {plain // MIB}: {churned / plain:.2f} times as much")


def test_delay_of_scheduled_messages(magpie: Path, parameter) -> None:
    """All messages are scheduled before the first is due."""
    scheduled = parameter("scheduled", 100_000)
    with Cluster(magpie, settings={"cluster.delayed": True}).with_chats() as cluster:
        cluster.nodes[0].api.keep_history()
        reader = device(cluster.nodes[1], "reader")
        reader.subscribe("chat/#")
        late: list[float] = []

        def read() -> None:
            with contextlib.suppress(TimeoutError):
                while len(late) < scheduled:
                    due = float(take(reader, "chat/", 40))
                    late.append(time.time() - due)

        (thread := threading.Thread(target=read)).start()
        phones, first = [device(cluster.nodes[0], f"user{number}") for number in range(100)], time.time() + 20
        for burst in range(scheduled // 100):
            now = time.time()
            delay_s = max(0, round(first + burst * 100 / RATE - now))
            phone = phones[burst % len(phones)]
            phone.send(b"".join(packets.publish(f"$delayed/{delay_s}/chat/{burst % 10}{it}", f"{now + delay_s:<200}".encode(), 1, it + 1, version=4) for it in range(100)))
            for _ in range(100):
                phone.expect(packets.PUBACK)
        thread.join()
    late.sort()
    assert len(late) == scheduled and late[0] >= 0, f"{len(late)} messages, the earliest after {late[0]} s"
    print(f"late by {late[0]:.2f} to {late[-1]:.2f} s, median {late[len(late) // 2]:.2f}")
