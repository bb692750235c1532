"""Large messages reuse their buffers, and an idle node gives those back."""

import mmap
from pathlib import Path

import pytest

import packets
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.default

SIZES = (70_000, 300_000, 1_000_000)
MEASURED_BYTES = 30 << 20
# The log's cache grows until it has this much, unless the limit is lower.
LIMIT = 1 << 30
CACHED_BYTES = LIMIT // 64


@pytest.mark.parametrize("qos", [0, 1])
def test_large_messages_take_few_page_faults(magpie: Path, qos: int) -> None:
    with Cluster(magpie, 1, settings={"partitions": 1, "memory_max": LIMIT}) as cluster:
        (node,) = cluster.nodes
        publisher, subscriber = Client(node.mqtt, "publisher"), Client(node.mqtt, "subscriber")
        subscriber.subscribe("large")

        def exchange(size: int, total_bytes: int) -> None:
            for number in range(total_bytes // size):
                payload = bytes([number % 256]) * size
                if qos:
                    publisher.publish("large", payload)
                else:
                    publisher.send(packets.publish("large", payload, 0))
                assert subscriber.receive(packets.PUBLISH).payload == payload

        for size in SIZES:
            exchange(size, 2 * CACHED_BYTES)
            before = page_faults(node)
            exchange(size, MEASURED_BYTES)
            per_page = (page_faults(node) - before) / (MEASURED_BYTES / mmap.PAGESIZE)
            assert per_page < 0.5, f"messages of {size:,} bytes take {per_page:.2f} faults per page"
            # Until then, the blocks of the earlier sizes could fill the pool.
            wait_until("the pool is released", 30, lambda: node.api.metric("magpie_memory_pool_bytes") < 512 << 10, every=0.2)


def page_faults(node: Node) -> int:
    return int(Path(f"/proc/{node.process.pid}/stat").read_text().rpartition(")")[2].split()[7])
