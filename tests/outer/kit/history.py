"""Fills the history of a node with millions of messages, for the benchmarks."""

import contextlib
import os
import time
from pathlib import Path

import packets
from kit.cluster import Node
from kit.mqtt.blocking import Client, pipeline
from report import wait_until

PAGE = 50
PROBES = 1000
LOG_RETAIN_S = 10
CONNECTIONS = 40
# Below the broker's Receive Maximum.
WINDOW = 250


class Filler:
    """Message number n goes to a topic that is far from that of n - 1, or at regular intervals to the next probed topic."""

    def __init__(self, messages: int, payload_bytes: int):
        self.messages, self.payload_bytes = messages, payload_bytes
        self.topics = messages // 10
        self.probes = min(PROBES, self.topics // PAGE)
        self.stride = messages // (self.probes * PAGE)
        self.topic_bytes = len(self.topic(0))

    def probe(self, number: int) -> bytes:
        return b"chat/g/%08dp" % (number * (self.topics // self.probes))

    def topic(self, number: int) -> bytes:
        turn, rest = divmod(number, self.stride)
        return self.probe(turn % self.probes) if rest == 0 and turn < self.probes * PAGE else b"chat/g/%08dt" % (number * 7919 % self.topics)

    def payload(self, number: int) -> bytes:
        return b"%0*d" % (self.payload_bytes, number)

    def payloads_of(self, probe: int) -> list[str]:
        return [self.payload((turn * self.probes + probe) * self.stride).decode() for turn in range(PAGE)]

    def publish(self, node: Node) -> None:
        """Returns when all are acknowledged."""
        head = packets.publish(self.topic(0), self.payload(0), 1)[: -(self.topic_bytes + 3 + self.payload_bytes)]
        middles = [packet_id.to_bytes(2) + b"\0" for packet_id in range(1, WINDOW + 1)]

        def window(first: int) -> tuple[int, bytes]:
            numbers = range(first, min(first + WINDOW, self.messages))
            return len(numbers), b"".join([head + self.topic(number) + middle + self.payload(number) for number, middle in zip(numbers, middles, strict=False)])

        clients = [Client(node.mqtt, f"load-{number}", keep_alive_s=0) for number in range(CONNECTIONS)]
        pipeline(clients, map(window, range(0, self.messages, WINDOW)))


def history_files(node: Node) -> list[Path]:
    return sorted(node.directory.glob("history/*/*.*"))


def settle(node: Node) -> None:
    """Waits until the log is trimmed, and no flush or merge has changed the files for two seconds."""
    time.sleep(LOG_RETAIN_S + 2)
    listings = []

    def is_settled() -> bool:
        listings.append(history_files(node))
        return listings[-3:] == [listings[-1]] * 3 and all(path.suffix == ".run" for path in listings[-1])

    wait_until("the merges end", 120, is_settled, every=1)


def evict(node: Node) -> None:
    """Drops the history files from the page cache."""
    for path in history_files(node):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
