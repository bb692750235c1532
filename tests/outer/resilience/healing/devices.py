"""Clients that show whether they are served, by receiving their own messages."""

import itertools
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import packets
from kit.cluster import Node
from kit.mqtt.blocking import Client
from report import Failure, check

SERVED_WITHIN_S = 90


class Device:
    """A persistent session that subscribes to its topics."""

    def __init__(self, name: str, topics: Sequence[str], node: Node) -> None:
        self.name = name
        self.topics = topics
        self.node = node
        self.received = set[bytes]()
        self.numbers = itertools.count()
        self.client: Client | None = self._connect()
        self.client.subscribe(*topics, qos=1)

    def await_service(self, nodes: Sequence[Node]) -> float:
        """Repeats `exchange` until it succeeds, and returns the monotonic time of that. After a failure, it tries the next of the nodes."""
        deadline = time.monotonic() + SERVED_WITHIN_S
        start = sum(self.name.encode()) % len(nodes)
        candidates = itertools.islice(itertools.cycle(nodes), start, None)
        while True:
            try:
                self.exchange()
                return time.monotonic()
            except (packets.Closed, OSError) as error:
                if time.monotonic() > deadline:
                    raise Failure(f"{self.name} is not served on {self.node.name}: {error!r}") from error
                self.move_to(next(candidates))
                time.sleep(0.2)

    def exchange(self) -> None:
        """Publishes to each topic, and waits for all acknowledgements and deliveries."""
        if not self.client:
            self.client = self._connect()
            check(self.client.connack.is_session_present, f"{self.name} has lost its session")
        payloads = [f"{self.name} {next(self.numbers)}".encode() for _ in self.topics]
        unacknowledged = set(range(1, len(payloads) + 1))
        for packet_id, (topic, payload) in enumerate(zip(self.topics, payloads, strict=True), 1):
            self.client.send(packets.publish(topic, payload, 1, packet_id))
        while unacknowledged or not self.received.issuperset(payloads):
            packet = self.client.receive()
            if packet.kind == packets.PUBLISH:
                self.received.add(packet.payload)
                self.client.answer(packet)
            elif packet.kind == packets.PUBACK and packet.code < 0x80:
                unacknowledged.remove(packet.packet_id)
            else:
                raise packets.Closed(f"{packet.code:#x} {packet.reason()}")

    def move_to(self, node: Node) -> None:
        """Makes the next exchange resume the session on this node."""
        self.close()
        self.node = node

    def close(self) -> None:
        if self.client:
            self.client.close()
        self.client = None

    def _connect(self) -> Client:
        return Client(self.node.mqtt, self.name, clean=False, keep_alive_s=0, properties=packets.session_expiry(3600))


def require_service(devices: Sequence[Device]) -> float:
    """Makes one attempt for each device, all at once. Returns the monotonic time at which the last was served."""
    with ThreadPoolExecutor(len(devices)) as pool:
        list(pool.map(Device.exchange, devices))
    return time.monotonic()


def await_service(devices: Sequence[Device], nodes: Sequence[Node]) -> float:
    """Returns the monotonic time at which the last device was served."""
    with ThreadPoolExecutor(len(devices)) as pool:
        return max(pool.map(lambda device: device.await_service(nodes), devices))
