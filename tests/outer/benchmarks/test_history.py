"""Measures message history at scale, on one node. Not part of any run: it needs a release build, an idle machine, and 4 GB of disk.

    python tests/outer/history/scale.py --magpie target/release/magpie [--messages 1000000,10000000] [--payload-bytes 100]

Each size runs with and without a history rule, with ten messages per topic. Pages are read from further topics, whose 50 messages are spread over the
whole load. The log is retained for 10 s, so that all messages are in history files soon after the load.
"""

import argparse
import contextlib
import http.client
import json
import os
import re
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

sys.path.append(str(Path(__file__).resolve().parent.parent))

import packets
from kit.mqtt.blocking import Client
from nodes import Cluster, Node
from report import Suite, check, say, wait_until

MIB = 1 << 20
PAGE = 50
PROBES = 1000
LOG_RETAIN_S = 10
CONNECTIONS = 40
# Below the broker's Receive Maximum.
WINDOW = 250


class Load:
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
        clients = [Client(node.mqtt, f"load-{number}", keep_alive_s=0) for number in range(CONNECTIONS)]
        in_flight = dict.fromkeys(clients, 0)
        for turn, first in enumerate(range(0, self.messages, WINDOW)):
            numbers, connection = range(first, min(first + WINDOW, self.messages)), clients[turn % CONNECTIONS]
            batch = b"".join([head + self.topic(number) + middle + self.payload(number) for number, middle in zip(numbers, middles, strict=False)])
            connection.await_acknowledgements(in_flight[connection])
            connection.send(batch, 60)
            in_flight[connection] = len(numbers)
        for connection, count in in_flight.items():
            connection.await_acknowledgements(count)
            connection.close()


@contextlib.contextmanager
def api(node: Node) -> Iterator[Callable[..., Any]]:
    with contextlib.closing(http.client.HTTPConnection(node.host, node.http, timeout=60)) as connection:

        def call(method: str, path: str, body: Any = None) -> Any:
            headers = {"Authorization": f"Bearer {node.token}", "Content-Type": "application/json"}
            connection.request(method, f"/api/v1{path}", body and json.dumps(body), headers)
            response = connection.getresponse()
            content = response.read()
            check(response.status == 200, f"{method} {path}: {response.status} {content!r}")
            return json.loads(content)

        yield call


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


def memory_mib(node: Node, field: str) -> float:
    return int(re.findall(rf"{field}:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[0]) / 1024


def evict(node: Node) -> None:
    """Drops the history files from the page cache."""
    for path in history_files(node):
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def page_times(node: Node, load: Load, is_cold: bool) -> str:
    times_ms = []
    with api(node) as call:
        for probe in range(load.probes):
            if is_cold:
                evict(node)
            began = time.perf_counter()
            page = call("GET", f"/messages/{quote(load.probe(probe), safe='')}?limit={PAGE}")
            times_ms.append((time.perf_counter() - began) * 1000)
            # They came over several connections, in any order.
            payloads = sorted(one["payload"] for one in page["messages"])
            check(payloads == load.payloads_of(probe), f"the page of {load.probe(probe)!r} has the messages {list(map(int, payloads))}")
    return f"median {statistics.median(times_ms):.1f}, p99 {statistics.quantiles(times_ms, n=100, method='inclusive')[98]:.1f}, at most {max(times_ms):.1f} ms"


def restart_s(node: Node) -> float:
    """The time from the start after `kill -9` until the node is ready."""
    node.kill()
    evict(node)
    node.start()
    return wait_until("the node is ready", 60, node.is_ready, every=0.01)


def measure(magpie: Path, load: Load, has_history: bool) -> None:
    cluster = Cluster(magpie, count=1)
    [node] = cluster.nodes
    node.environment = {"MAGPIE_CLUSTER__LOG_RETAIN": f"{LOG_RETAIN_S}s"}
    with cluster:
        if has_history:
            with api(node) as call:
                call("PUT", "/history-rules/chat%2F%23", {"for_s": 90 * 86_400, "bytes_max": 50 << 30})
        began = time.monotonic()
        load.publish(node)
        say(f"       {load.messages / (time.monotonic() - began):,.0f} messages a second")
        settle(node)
        if has_history:
            files = history_files(node)
            stored, sent = sum(path.stat().st_blocks * 512 for path in files), load.messages * (load.topic_bytes + load.payload_bytes)
            say(f"       disk: {stored / MIB:.0f} MiB in {len(files)} files, {stored / sent:.2f} times topics and payloads")
            page_times(node, load, is_cold=False)
            say(f"       page of {PAGE}, warm cache: {page_times(node, load, is_cold=False)}")
        say(f"       resident memory: {memory_mib(node, 'VmRSS'):.0f} MiB, at most {memory_mib(node, 'VmHWM'):.0f} MiB")
        say(f"       start-up: {statistics.median(restart_s(node) for _ in range(3)):.2f} s")
        if has_history:
            say(f"       page of {PAGE}, after the restart and with a cold cache each time: {page_times(node, load, is_cold=True)}")
        node.kill()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--messages", type=lambda sizes: [int(size) for size in sizes.split(",")], default=[10**6, 10**7], help="each at least 1000")
    parser.add_argument("--payload-bytes", type=int, default=100, help="at least 10")
    options = parser.parse_args()
    if min(options.messages) < 1000 or options.payload_bytes < 10:
        parser.error("a load has at least 1000 messages of 10 bytes")
    suite = Suite("history at scale")
    for messages in options.messages:
        load = Load(messages, options.payload_bytes)
        for has_history in (True, False):
            name = f"{messages:,} messages in {load.topics:,} topics, {'with' if has_history else 'without'} history"
            suite.step(name, measure, options.magpie, load, has_history)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
