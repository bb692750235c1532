"""Measures message history at scale, on one node. It needs 4 GB of disk.

Each size runs with and without a history rule, with ten messages per topic. Pages are read from further topics, whose 50 messages are spread over the
whole load. The log is retained for 10 s, so that all messages are in history files soon after the load.
"""

import statistics
import time
from pathlib import Path

import pytest

from kit.cluster import Cluster, Node
from kit.history import LOG_RETAIN_S, PAGE, Filler, evict, history_files, settle
from report import wait_until

pytestmark = pytest.mark.timeout(0)

MIB = 1 << 20


def page_times(node: Node, load: Filler, is_cold: bool) -> str:
    times_ms = []
    for probe in range(load.probes):
        if is_cold:
            evict(node)
        began = time.perf_counter()
        page = node.api.messages(load.probe(probe).decode(), limit=PAGE)
        times_ms.append((time.perf_counter() - began) * 1000)
        # They came over several connections, in any order.
        payloads = sorted(one["payload"] for one in page["messages"])
        assert payloads == load.payloads_of(probe), f"the page of {load.probe(probe)!r} has the messages {list(map(int, payloads))}"
    return f"median {statistics.median(times_ms):.1f}, p99 {statistics.quantiles(times_ms, n=100, method='inclusive')[98]:.1f}, at most {max(times_ms):.1f} ms"


def restart_s(node: Node) -> float:
    """The time from the start after `kill -9` until the node is ready."""
    node.kill()
    evict(node)
    node.start()
    return wait_until("the node is ready", 60, node.is_ready, every=0.01)


def measure(magpie: Path, load: Filler, has_history: bool) -> None:
    with Cluster(magpie, 1, settings={"cluster.log_retain": f"{LOG_RETAIN_S}s"}) as cluster:
        [node] = cluster.nodes
        if has_history:
            node.api.keep_history()
        began = time.monotonic()
        load.publish(node)
        print(f"  {load.messages / (time.monotonic() - began):,.0f} messages a second")
        settle(node)
        if has_history:
            files = history_files(node)
            stored, sent = sum(path.stat().st_blocks * 512 for path in files), load.messages * (load.topic_bytes + load.payload_bytes)
            print(f"  disk: {stored / MIB:.0f} MiB in {len(files)} files, {stored / sent:.2f} times topics and payloads")
            page_times(node, load, is_cold=False)
            print(f"  page of {PAGE}, warm cache: {page_times(node, load, is_cold=False)}")
        print(f"  resident memory: {node.memory_bytes() / MIB:.0f} MiB, at most {node.memory_bytes('VmHWM') / MIB:.0f} MiB")
        print(f"  start-up: {statistics.median(restart_s(node) for _ in range(3)):.2f} s")
        if has_history:
            print(f"  page of {PAGE}, after the restart and with a cold cache each time: {page_times(node, load, is_cold=True)}")
        node.kill()


@pytest.mark.parametrize("has_history", [True, False], ids=["with a rule", "without a rule"])
def test_history(magpie, parameter, has_history):
    sizes = [int(size) for size in parameter("messages", "1000000,10000000").split(",")]
    payload_bytes = parameter("payload_bytes", 100)
    assert min(sizes) >= 1000 and payload_bytes >= 10, "a load has at least 1000 messages of 10 bytes"
    for messages in sizes:
        load = Filler(messages, payload_bytes)
        print(f"{messages:,} messages in {load.topics:,} topics")
        measure(magpie, load, has_history)
