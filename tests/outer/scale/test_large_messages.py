"""Large messages reuse their buffers, and an idle node gives those back."""

import mmap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

import packets
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.default

MEASURED_BYTES = 30 << 20
# The log's cache grows until it has this much, unless the limit is lower.
LIMIT = 1 << 30
CACHED_BYTES = LIMIT // 64


@dataclass
class Pair:
    node: Node
    publisher: Client
    subscriber: Client

    def exchange(self, qos: int, size: int, total_bytes: int) -> None:
        for number in range(total_bytes // size):
            payload = bytes([number % 256]) * size
            if qos:
                self.publisher.publish("large", payload)
            else:
                self.publisher.send(packets.publish("large", payload, 0))
            assert self.subscriber.receive(packets.PUBLISH).payload == payload


@pytest.fixture
def pair(magpie: Path) -> Iterator[Pair]:
    """Each test gets a new node, because the free blocks of other sizes can fill the pool for up to a second."""
    with Cluster(magpie, 1, settings={"partitions": 1, "memory_max": LIMIT}) as cluster:
        (node,) = cluster.nodes
        subscriber = Client(node.mqtt, "subscriber")
        subscriber.subscribe("large")
        yield Pair(node, Client(node.mqtt, "publisher"), subscriber)


@pytest.mark.parametrize("size", [70_000, 300_000, 1_000_000])
@pytest.mark.parametrize("qos", [0, 1])
def test_large_messages_take_few_page_faults(pair: Pair, qos: int, size: int) -> None:
    pair.exchange(qos, size, 2 * CACHED_BYTES)
    before = page_faults(pair.node)
    pair.exchange(qos, size, MEASURED_BYTES)
    per_page = (page_faults(pair.node) - before) / (MEASURED_BYTES / mmap.PAGESIZE)
    assert per_page < 0.5, f"messages of {size:,} bytes take {per_page:.2f} faults per page"


def test_an_idle_node_empties_its_pool(pair: Pair) -> None:
    size = 1_000_000

    def pool_bytes() -> float:
        return pair.node.api.metric("magpie_memory_pool_bytes")

    def has_filled() -> bool:
        pair.exchange(0, size, size)
        return pool_bytes() >= size

    # The gauge is sampled, so a low value proves nothing before it has been high.
    wait_until("the pool has a message's buffer", 30, has_filled, every=0.05)
    wait_until("the pool is released", 30, lambda: pool_bytes() < 512 << 10, every=0.2)


def page_faults(node: Node) -> int:
    return int(Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()[7])
