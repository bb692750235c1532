"""Connections for asyncio, of which one thread can run thousands."""

import asyncio
import itertools
from collections.abc import Callable
from typing import Any, Self

import packets
from report import Failure, check

from .decoding import Packet, decode

PATIENCE_S = 60
# Below the broker's Receive Maximum.
WINDOW = 200


class Connection(asyncio.Protocol):
    """Queues each packet for `receive`, unless a subclass overrides `handle`."""

    version = 5
    local_address: tuple[str, int] | None = None

    async def open(self, port: int, host: str = "127.0.0.1") -> Self:
        loop = asyncio.get_running_loop()
        self.unread, self.closed, self.received = b"", loop.create_future(), asyncio.Queue[Packet | None]()
        self.transport, _ = await loop.create_connection(lambda: self, host, port, local_addr=self.local_address)
        return self

    def send(self, data: bytes) -> None:
        if not self.transport.is_closing():
            self.transport.write(data)

    async def receive(self, seconds: float) -> Packet:
        # `wait_for` would lose a cancellation that coincides with a packet.
        async with asyncio.timeout(seconds):
            if packet := await self.received.get():
                return packet
        await self.closed
        raise ConnectionError("the connection is closed")

    def handle(self, packet: Packet) -> None:
        self.received.put_nowait(packet)

    def data_received(self, data: bytes) -> None:
        whole, self.unread = packets.split(self.unread + data)
        for first, body in whole:
            self.handle(decode(first, body, self.version))

    def connection_lost(self, error: Exception | None) -> None:
        self.received.put_nowait(None)
        if self.closed.done():
            return
        # asyncio also reports an exception of `decode` or `handle` here, which must not pass for a lost connection.
        if error is None or isinstance(error, OSError):
            self.closed.set_result(None)
        else:
            self.closed.set_exception(error)


class AsyncClient(Connection):
    """An MQTT 5 client for QoS 0 and 1. It acknowledges each delivery, and passes its payload to `on_message`. Any refusal is a failure."""

    def __init__(self, name: str, on_message: Callable[[bytes], None] = lambda _: None) -> None:
        self.name, self.on_message, self.is_leaving = name, on_message, False
        self.answers: dict[int, asyncio.Future[Packet]] = {}
        self.window, self.packet_ids = asyncio.Semaphore(WINDOW), itertools.cycle(range(1, 65_536))

    async def connect(self, port: int, expiry_s: int = 0, **options: Any) -> Self:
        await self.open(port)
        self.connack = await self.request(0, packets.connect(self.name, keep_alive_s=0, properties=packets.session_expiry(expiry_s), **options))
        check(self.connack.code == 0, f"{self.name}: CONNACK {self.connack.code:#x}")
        return self

    async def subscribe(self, topic_filter: str, qos: int = 1) -> None:
        packet_id = next(self.packet_ids)
        [code] = (await self.request(packet_id, packets.subscribe([topic_filter], packet_id, qos))).payload
        check(code == qos, f"{self.name}: SUBACK {code:#x} for {topic_filter}")

    async def publish(self, topic: str, payload: bytes, **options: Any) -> None:
        async with self.window:
            packet_id = next(self.packet_ids)
            answer = await self.request(packet_id, packets.publish(topic, payload, 1, packet_id, **options))
        check(answer.code < 0x80, f"{self.name}: PUBACK {answer.code:#x} {answer.reason()} for {topic}")

    async def close(self, expiry_s: int | None = None) -> None:
        properties = b"" if expiry_s is None else packets.session_expiry(expiry_s)
        self.send(packets.packet(packets.DISCONNECT, b"\0" + packets.with_properties(5, properties)))
        # The broker closes first. Closing with unread deliveries would reset the connection, and discard a DISCONNECT that is still unsent.
        self.is_leaving = True
        await asyncio.wait_for(self.closed, PATIENCE_S)

    async def request(self, packet_id: int, data: bytes) -> Packet:
        answer = self.answers[packet_id] = asyncio.get_running_loop().create_future()
        self.send(data)
        try:
            async with asyncio.timeout(PATIENCE_S):
                return await answer
        except TimeoutError:
            raise Failure(f"{self.name}: no answer to packet type {data[0] >> 4}; closed: {self.closed}") from None

    def handle(self, packet: Packet) -> None:
        if packet.kind == packets.PUBLISH:
            if packet.qos and not self.is_leaving:
                self.send(packets.acknowledge(packets.PUBACK, packet.packet_id))
            self.on_message(packet.payload)
        elif packet.kind in (packets.CONNACK, packets.PUBACK, packets.SUBACK):
            self.answers.pop(packet.packet_id).set_result(packet)
