"""A steady load beside the steps of a test: one publisher on each node, and a subscriber that must get every acknowledged message."""

import itertools
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any, Self

import packets
from kit.mqtt.blocking import Client
from kit.node import Node
from report import check, wait_until

RUNS = itertools.count()
TOPICS = 100


class Load:
    """Runs during a `with` block. Each publisher sends a QoS 1 message, waits for its acknowledgement, and pauses for `pause_s`.

    No client may lose its connection, unless its node is in `restarting`: then it moves to the next node and retries.
    With the port of a `balancer`, all clients connect there instead. They may then lose connections, which `reconnects` counts.
    With a subscriber, all sessions are persistent. The subscriber drops its connection after each `online_s`, and resumes 0.3 s later.
    """

    def __init__(
        self, nodes: Sequence[Node], pause_s: float = 0.005, patience_s: float = 30, has_subscriber: bool = True, online_s: float = float("inf"),
        balancer: int | None = None,
    ) -> None:
        self.nodes = nodes
        self.balancer = balancer
        self.reconnects = list[str]()
        self.pause_s = pause_s
        self.patience_s = patience_s
        self.has_subscriber = has_subscriber
        self.online_s = online_s
        self.topic = f"load{next(RUNS)}"
        self.restarting = set[Node]()
        self.acknowledged = [list[bytes]() for _ in nodes]
        # The time that each acknowledgement has taken, without those before the block.
        self.waits_s = list[float]()
        self.received = set[bytes]()
        self.failures = list[str]()
        self.is_publishing = self.is_receiving = True

    def __enter__(self) -> Self:
        if self.has_subscriber:
            subscriber = self._connect(self.nodes[0], self.topic)
            subscriber.subscribe(f"{self.topic}/#", qos=1)
            self.subscriber = self._start(self._receive, subscriber)
        self.publishers = [self._start(self._publish, number) for number in range(len(self.nodes))]
        self.progress()
        del self.waits_s[:-1]
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.is_publishing = False
        for thread in self.publishers:
            thread.join()
        try:
            if self.has_subscriber and not kind:
                wait_until("all messages are delivered", 60, lambda: self.failures or self.received.issuperset(itertools.chain(*self.acknowledged)))
            check(not self.failures, "; ".join(self.failures))
        finally:
            self.is_receiving = False
            if self.has_subscriber:
                self.subscriber.join()

    def progress(self) -> None:
        """Waits until each publisher has 20 more acknowledgements, which covers all partitions."""
        goals = [len(done) + 20 for done in self.acknowledged]
        wait_until("publishers make progress", 60, lambda: self.failures or all(len(done) >= goal for done, goal in zip(self.acknowledged, goals, strict=True)))

    def summary(self) -> str:
        return f"{sum(map(len, self.acknowledged))} messages acknowledged and delivered, none failed"

    def _start(self, work: Callable[[Any], None], argument: object) -> threading.Thread:
        def run() -> None:
            try:
                work(argument)
            except Exception as error:  # noqa: BLE001 - reported by the main thread
                self.failures.append(f"{work.__name__}: {error!r}")

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def _connect(self, node: Node, client_id: str) -> Client:
        if self.balancer is None:
            return Client(node.mqtt, client_id, 4, node.host, clean=not self.has_subscriber)
        deadline = time.monotonic() + self.patience_s
        while True:
            try:
                return Client(self.balancer, client_id, 4, clean=not self.has_subscriber)
            except (packets.Closed, OSError) as error:
                check(time.monotonic() < deadline, f"{client_id} cannot connect: {error!r}")
                time.sleep(0.2)

    def _move(self, client: Client, client_id: str, node: Node, error: Exception) -> tuple[Node, Client]:
        """Returns the next node, and a connection to it."""
        check(self.balancer or node in self.restarting, f"{client_id} lost {node.name}: {error!r}")
        self.reconnects.append(client_id)
        client.close()
        following = self.nodes[(self.nodes.index(node) + 1) % len(self.nodes)]
        return following, self._connect(following, client_id)

    def _publish(self, number: int) -> None:
        node = self.nodes[number]
        client_id = f"{self.topic}-{number}"
        client = self._connect(node, client_id)
        done = self.acknowledged[number]
        while self.is_publishing:
            payload = f"{number} {len(done)}".encode()
            began = time.monotonic()
            try:
                client.publish_fully(f"{self.topic}/{len(done) % TOPICS}", payload, seconds=self.patience_s)
                self.waits_s.append(time.monotonic() - began)
                done.append(payload)
            except (packets.Closed, TimeoutError) as error:
                node, client = self._move(client, client_id, node, error)
            time.sleep(self.pause_s)
        client.close()

    def _receive(self, client: Client) -> None:
        node = self.nodes[0]
        online_since = time.monotonic()
        while self.is_receiving:
            if time.monotonic() > online_since + self.online_s:
                client.close()
                time.sleep(0.3)
                client = self._connect(node, self.topic)
                online_since = time.monotonic()
            try:
                message = client.receive(packets.PUBLISH, 0.2)
                self.received.add(message.payload)
                client.answer(message)
            except TimeoutError:
                continue
            except packets.Closed as error:
                node, client = self._move(client, self.topic, node, error)
        client.close()
