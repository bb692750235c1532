"""Compares a history of few and of many files, on one node with one partition.

A real node needs terabytes for that many files, so this writes small ones itself, into the range of positions that a restore skips. Every eighth is
large, which keeps the node from merging them. Of the user's 50 chats, half are in every file, and half only in one of the oldest.
"""

import dataclasses
import functools
import os
import statistics
import struct
import time
import zlib
from collections.abc import Callable
from pathlib import Path

import pytest

from kit import programs
from kit.chats import marker_path
from kit.cluster import Cluster
from report import wait_until

pytestmark = pytest.mark.timeout(0)

CHATS = [f"chat/{kind}{number}" for kind in ("busy", "quiet") for number in range(25)]
MASK = (1 << 64) - 1


def number(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + number(value >> 7)


@functools.cache
def bloom_bits(topic: bytes) -> int:
    bits = 0
    for probe in range(1, 9):
        mixed = (probe << 32 | zlib.crc32(topic)) + 0x9E3779B97F4A7C15 & MASK
        mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9 & MASK
        mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB & MASK
        bits |= 1 << (mixed ^ mixed >> 31) % (508 * 8)
    return bits


def run_file(above: int, upto: int, time_ms: int, topics: list[bytes], payload: bytes) -> bytes:
    """One QoS 1 message for each topic, and one block for each message."""
    blocks, index, bloom = b"", b"", 0
    for position, topic in enumerate(sorted(topics), above + 1):
        body = struct.pack("<I", len(payload)) + payload
        block = number(len(topic) + 1) + topic + number(position << 1) + number(time_ms << 1) + b"\x01\x03ben" + number(len(body)) + body
        index += number(len(block)) + number(zlib.crc32(block)) + number(len(topic)) + topic + number(position) * 3 + number(time_ms)
        blocks, bloom = blocks + block, bloom | bloom_bits(topic)
    senders, page = struct.pack("<I", zlib.crc32(b"ben")), bloom.to_bytes(508, "little")
    trailer = struct.pack("<9Q", MASK, 512, len(index), zlib.crc32(index), 4, zlib.crc32(senders), len(topics), time_ms, time_ms) + b"MAGPIEH2"
    crc = zlib.crc32(trailer + struct.pack("<2Q", above, upto))
    return blocks + index + senders + page + struct.pack("<I", zlib.crc32(page)) + trailer + struct.pack("<Q", crc)


def write_runs(directory: Path, runs: int) -> None:
    jump = max(directory.glob("*.run"), key=lambda it: int(it.stem.split("-")[2], 16))
    series, above, end = jump.stem.split("-")[0], *(int(it, 16) for it in jump.stem.split("-")[1:])
    jump.unlink()
    for run in range(runs):
        upto = end if run == runs - 1 else above + (1 << 16)
        topics = [*CHATS[:25], *CHATS[25 + run : 26 + run], *(f"chat/other{(run * 7 + it) % 5000}" for it in range(25))]
        time_ms = int(time.time() * 1000) - 86_400_000 - (runs - run) * (1000 * 86_400_000 // runs)
        content = run_file(above, upto, time_ms, [it.encode() for it in topics], b"x" * (2000 if run % 8 == 0 else 60))
        (directory / f"{series}-{above:x}-{upto:x}.run").write_bytes(content)
        above = upto
    os.sync()


def median_ms(work: Callable[[], object], rounds: int) -> float:
    times = []
    for _ in range(rounds):
        began = time.perf_counter()
        work()
        times.append(time.perf_counter() - began)
    return statistics.median(times) * 1000


def measure(magpie: Path, runs: int) -> dict[str, float]:
    cluster = Cluster(magpie, 1, settings={"partitions": 1, "cluster.chats": True})
    [node] = cluster.nodes
    api = dataclasses.replace(node.api, seconds=300)
    with cluster.keeping_home():
        with cluster:
            api.call("PUT", "/history-rules/chat%2F%23", {"for_s": 3650 * 86_400, "edit_within_s": 3600})
            api.join([("ann", it) for it in CHATS], history="all")
            node.ctl("backup", cluster.home / "backup")
        node.set_directory(cluster.home / "restored")
        programs.run([magpie, "restore", cluster.home / "backup", "--data-dir", node.directory, "--resume-sessions"])
        write_runs(directory := node.directory / "history" / "0", runs)
        with cluster:

            def is_settled() -> bool:
                before = sorted(directory.iterdir())
                time.sleep(2.5)
                return before == sorted(directory.iterdir())

            def restart() -> float:
                node.stop()
                began = time.perf_counter()
                node.start()
                wait_until("the node is ready", 60, node.is_ready, 0.01)
                api.chats("ann", count_max=1)
                return (time.perf_counter() - began) * 1000

            def delete() -> float:
                before = node.cpu_s()
                api.call("POST", "/publish", {"topic": CHATS[0], "deletes": api.publish(CHATS[0], "oops")})
                api.call("POST", "/erasures/flush")
                return (node.cpu_s() - before) * 1000

            wait_until("the files are settled", 300, is_settled)
            result = {"restart and first list, ms": statistics.median(restart() for _ in range(5))}
            rows = api.chats("ann")["chats"]
            assert len(rows) == 50 and all(it["newest"] for it in rows), f"the list is {rows}"
            for row in rows:
                api.call("PUT", marker_path("ann", row["topic"]), {"read": row["newest"]["id"]})
            for name, path in (("list of 50 chats", "/users/ann/chats"), ("page of a quiet chat", "/messages/chat%2Fquiet3"),
                               ("page of a busy chat, backwards", "/messages/chat%2Fbusy3"), ("page of a busy chat, forwards", "/messages/chat%2Fbusy3?from=0")):
                result[f"{name}, ms"] = median_ms(functools.partial(api.get, path), 100)
            result["a delete with its batch, CPU ms"] = statistics.median(delete() for _ in range(5))
            descriptors = [it for it in Path(f"/proc/{node.process.pid}/fd").iterdir() if "/history/" in os.path.realpath(it)]
            result["files"] = len(list(directory.iterdir()))
            result["open history files"] = len(descriptors)
            result["memory, MiB"] = node.memory_bytes("RssAnon") / 2**20
            return result


def test_history_of_years(magpie, parameter):
    results = [measure(magpie, int(it)) for it in parameter("runs", "100,10000").split(",")]
    for name in results[0]:
        print(f"| {name} | " + " | ".join(f"{it[name]:.2f}" for it in results) + " |")
