"""A client for tests that decide every packet. It acknowledges nothing by itself."""

import itertools
import time
from collections.abc import Iterable
from typing import Any

import packets
from report import check

from .decoding import Packet, decode

DELIVERY_ANSWERS = {1: packets.PUBACK, 2: packets.PUBREC}


class Client(packets.Raw):
    """Connects with the options of `packets.connect`. A refusal raises `packets.Closed`."""

    def __init__(
        self, port: int, client_id: str, version: int = 5, host: str = "127.0.0.1", seconds: float = 30, receive_buffer: int | None = None, **options: Any
    ) -> None:
        super().__init__(port, packets.connect(client_id, version, **options), host, receive_buffer)
        self.client_id = client_id
        self.version = version
        self.connack = self.require(packets.CONNACK, seconds)
        if self.connack.code:
            self.close()
            raise packets.Closed(f"CONNACK {self.connack.code:#x}")

    def receive(self, kind: int | None = None, seconds: float = 30) -> Packet:
        """Returns the next packet, or skips to the next one of a kind."""
        deadline = time.monotonic() + seconds
        while True:
            packet = decode(*self.take(deadline - time.monotonic()), self.version)
            if kind in (None, packet.kind):
                return packet

    def require(self, kind: int, seconds: float = 12) -> Packet:
        """Returns the next packet, which must be of this kind."""
        packet = self.receive(seconds=seconds)
        check(packet.kind == kind, f"{self.client_id} got {packet}, and not a packet of type {kind}")
        return packet

    def answer(self, packet: Packet) -> None:
        """Sends the next packet of a QoS 1 or 2 flow."""
        kind = DELIVERY_ANSWERS[packet.qos] if packet.kind == packets.PUBLISH else packet.kind + 1
        self.send(packets.acknowledge(kind, packet.packet_id))

    def subscribe(self, *filters: str | bytes, qos: int = 0) -> None:
        self.send(packets.subscribe(filters, qos=qos, version=self.version))
        codes = self.receive(packets.SUBACK, 20).payload
        check(list(codes) == [qos] * len(filters), f"SUBACK {codes.hex()} for {filters}")

    def publish(self, topic: str, payload: bytes, properties: bytes = b"", seconds: float = 20) -> Packet:
        """Publishes at QoS 1, and returns the PUBACK."""
        self.send(packets.publish(topic, payload, 1, version=self.version, properties=properties))
        return self.receive(packets.PUBACK, seconds)

    def publish_fully(self, topic: str, payload: bytes, qos: int = 1, packet_id: int = 1, seconds: float = 12) -> None:
        """Publishes at QoS 1 or 2, and completes the flow. The node must accept the message, and send nothing else meanwhile."""
        self.send(packets.publish(topic, payload, qos, packet_id, self.version))
        answer = self.require(DELIVERY_ANSWERS[qos], seconds)
        check(answer.code < 0x80, f"{self.client_id} is refused: {answer}")
        if qos == 2:
            self.answer(answer)
            self.require(packets.PUBCOMP, seconds)

    def publish_all(self, messages: Iterable[tuple[str, bytes]], window: int = 100) -> None:
        """Publishes topics and payloads at QoS 1, with one write for each window."""
        rest = iter(messages)
        while batch := list(itertools.islice(rest, window)):
            self.send(b"".join(packets.publish(*message, 1, number, self.version) for number, message in enumerate(batch, 1)))
            self.await_acknowledgements(len(batch), 20)

    def disconnect(self) -> None:
        """Sends DISCONNECT, and waits until the node has closed the connection, so that no delivery is on its way."""
        self.send(packets.GOODBYE)
        self.until_closed(2)
        self.close()

    def await_acknowledgements(self, count: int, seconds: float = 60) -> None:
        """The next packets must be successful PUBACKs of four bytes. They are not decoded, because benchmarks read millions."""
        self.socket.settimeout(seconds)
        while len(self.read) < 4 * count:
            self.read += (more := self.socket.recv(4 * count))
            check(more, "a publisher was disconnected")
        received, self.read = self.read[:4 * count], self.read[4 * count:]
        check(received[::4] == b"\x40" * count and received[1::4] == b"\x02" * count, f"a message was refused: {received[:40].hex()}")


def pipeline(clients: list[Client], windows: Iterable[tuple[int, bytes]]) -> None:
    """Sends windows, each a number of QoS 1 messages and their bytes, on the clients in turn. Closes the clients when all are acknowledged."""
    in_flight = dict.fromkeys(clients, 0)
    for client, (count, data) in zip(itertools.cycle(clients), windows):
        client.await_acknowledgements(in_flight[client])
        client.send(data, 60)
        in_flight[client] = count
    for client, count in in_flight.items():
        client.await_acknowledgements(count)
        client.close()
