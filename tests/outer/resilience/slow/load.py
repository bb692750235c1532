"""A light messenger load through the load balancer.

Residents stay connected, have a will, and only ping. One on each node is a listener: a member of
every chat. Visitors arrive at a fixed rate, however slow the cluster is, and time each operation.
"""

import asyncio
import contextlib
import itertools
import json
import random
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass
from typing import Any, Self

import packets
from kit.cluster import Node
from kit.logins import token
from kit.mqtt.asynchronous import AsyncClient
from kit.mqtt.decoding import Packet
from report import Failure, check
from resilience.slow.cluster import BalancedCluster, api

OPERATIONS = ("CONNECT", "SUBSCRIBE", "Chat list", "PUBACK", "Delivery", "Join", "Leave")
CHATS = [f"chat/{number}" for number in range(16)]
USERS = {f"user{number}": CHATS[number % 4::4] for number in range(16)}
VISIT_EVERY_S = 0.7
# An operation without an answer after this time has failed.
TIMEOUT_S = 15
# It expires during the longest stall, unless the node allows for that stall.
KEEP_ALIVE_S = 8


class Device(AsyncClient):
    """Records its deliveries, and fails its requests as soon as its connection closes."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.node: Node | None = None
        self.payloads: set[bytes] = set()
        self.changed = asyncio.Event()
        self.chat_list: dict[str, Any] | None = None
        self.close_reason = "no DISCONNECT"

    async def dial(self, cluster: BalancedCluster, node: Node | None = None) -> Self:
        """Opens a connection to the given node, or else through the load balancer."""
        await (self.open(cluster.plain_port, node.host) if node else self.open(cluster.balancer.port))
        self.node = node
        while not self.node and not self.closed.done():
            self.node = await cluster.balancer.node_of(self.transport.get_extra_info("sockname")[1])
        return self

    async def log_in(self, user: str, keep_alive_s: int = 0, has_will: bool = False) -> None:
        connect = packets.connect(
            self.name, clean=False, keep_alive_s=keep_alive_s, properties=packets.session_expiry(600),
            username=user, password=token({"sub": user, "exp": int(time.time()) + 3600}),
            will=(f"wills/{self.name}", self.name, 1, True) if has_will else None,
        )
        connack = await self.request(0, connect)
        check(connack.code == 0, f"CONNACK {connack.code:#x} {connack.reason()}")

    async def list_chats(self, expected: list[str]) -> None:
        self.send(packets.publish("$chats/", b"{}"))
        await self.until(lambda: self.chat_list is not None)
        check({row["topic"] for row in self.chat_list.get("chats", [])} == set(expected), f"the list is {self.chat_list}")

    async def request(self, packet_id: int, data: bytes) -> Packet:
        answer = self.answers[packet_id] = asyncio.get_running_loop().create_future()
        self.send(data)
        await self.until(answer.done)
        return answer.result()

    async def expect(self, *payloads: bytes) -> None:
        await self.until(lambda: self.payloads.issuperset(payloads))

    async def until(self, condition: Callable[[], bool]) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                while not condition():
                    check(not self.closed.done(), f"closed with {self.close_reason}")
                    self.changed.clear()
                    await self.changed.wait()
        except TimeoutError:
            raise Failure(f"no answer within {TIMEOUT_S} s") from None

    def handle(self, packet: Packet) -> None:
        super().handle(packet)
        if packet.kind == packets.DISCONNECT:
            self.close_reason = f"{packet.code:#x} {packet.reason()}"
        elif packet.topic == "$chats/" and "event" not in (answer := json.loads(packet.payload)):
            self.chat_list = answer
        elif packet.kind == packets.PUBLISH:
            self.payloads.add(packet.payload)
        self.changed.set()

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self.changed.set()


@dataclass
class Sample:
    operation: str
    began: float
    seconds: float
    error: str | None


class Traffic:
    """Only the clients of the `healthy` nodes are measured."""

    def __init__(self, cluster: BalancedCluster, healthy: list[Node]) -> None:
        self.cluster = cluster
        self.healthy = healthy
        self.residents: list[Device] = []
        self.listeners: dict[Node, Device] = {}
        self.samples: list[Sample] = []
        self.acknowledged: set[bytes] = set()
        self.is_ending = False

    async def populate(self) -> None:
        memberships = [(user, chat) for user, chats in (USERS | {"listener": CHATS}).items() for chat in chats]
        await asyncio.to_thread(self.healthy[0].api.join, memberships)
        # The load balancer lists each node four times.
        for number in range(4 * len(self.cluster.nodes)):
            device = await Device(f"resident{number}").dial(self.cluster)
            is_listener = self.listeners.setdefault(device.node, device) is device
            await device.log_in("listener" if is_listener else "idle", KEEP_ALIVE_S, has_will=True)
            self.residents.append(device)
        check(set(self.listeners) == set(self.cluster.nodes), "the load balancer left out a node")

    async def ping(self) -> None:
        while True:
            for device in self.residents:
                device.send(packets.PING)
            await asyncio.sleep(KEEP_ALIVE_S / 4)

    async def send_visitors(self) -> None:
        numbers = itertools.count()
        async with asyncio.TaskGroup() as visits:
            while not self.is_ending:
                visits.create_task(self._visit(f"visitor{next(numbers)}"))
                visits.create_task(self._join_and_leave(f"guest{next(numbers)}"))
                await asyncio.sleep(VISIT_EVERY_S)

    async def send_bulk(self) -> None:
        """Publishes 2.6 Mbit/s, spread over the partitions."""

        async def publish(number: int) -> None:
            message = {"topic": f"bulk/{number % 64}", "payload": random.randbytes(1 << 15).hex(), "qos": 1, "retain": True}
            with contextlib.suppress(Failure), self._timed("Bulk"):
                await api(self.healthy[0], "POST", "/publish", message)

        numbers = itertools.count()
        async with asyncio.TaskGroup() as publishes:
            while not self.is_ending:
                publishes.create_task(publish(next(numbers)))
                await asyncio.sleep(0.2)

    async def _visit(self, name: str) -> None:
        user, chats = random.choice(list(USERS.items()))
        device = await Device(name).dial(self.cluster)
        with contextlib.closing(device.transport), contextlib.suppress(Failure):
            if device.node and device.node not in self.healthy:
                return
            with self._timed("CONNECT"):
                await device.log_in(user)
            with self._timed("SUBSCRIBE"):
                await device.subscribe(f"inbox/{name}")
            with self._timed("Chat list"):
                await device.list_chats(chats)
            with self._timed("PUBACK") as published:
                await device.publish(random.choice(chats), name.encode())
            self.acknowledged.add(name.encode())
            with self._timed("Delivery", published):
                for node in self.healthy:
                    await self.listeners[node].expect(name.encode())
            await device.close(expiry_s=0)

    async def _join_and_leave(self, user: str) -> None:
        node = random.choice(self.healthy)
        membership = {"user": user, "filter": random.choice(CHATS)}
        with contextlib.suppress(Failure):
            for operation, change in (("Join", "add"), ("Leave", "remove")):
                with self._timed(operation):
                    report = await api(node, "POST", "/memberships", {change: [membership]})
                    check(not report["refused"], f"refused: {report}")

    @contextlib.contextmanager
    def _timed(self, operation: str, began: float | None = None) -> Iterator[float]:
        began = began or time.monotonic()
        try:
            yield began
        except (Failure, OSError) as error:
            self.samples.append(Sample(operation, began, time.monotonic() - began, str(error)))
            raise Failure(error) from error
        self.samples.append(Sample(operation, began, time.monotonic() - began, None))

    def between(self, start: float, end: float = float("inf")) -> list[Sample]:
        return [sample for sample in self.samples if start <= sample.began < end]

    async def wills(self) -> set[str]:
        """Returns the clients whose wills were published. A canary shows that wills arrive."""
        reader = await Device("will-reader").dial(self.cluster, self.healthy[0])
        await reader.log_in("idle")
        await reader.subscribe("wills/#")
        canary = await Device("canary").dial(self.cluster, self.healthy[0])
        await canary.log_in("idle", has_will=True)
        canary.transport.abort()
        await reader.expect(b"canary")
        return {payload.decode() for payload in reader.payloads}

    async def losses(self) -> int:
        """Counts the acknowledged messages that listeners lack, after the closed ones resumed."""
        check(self.acknowledged, "no message was acknowledged")
        for listener in self.listeners.values():
            if listener.closed.done():
                await listener.dial(self.cluster)
                await listener.log_in("listener")
            await error_of(listener.expect(*self.acknowledged))
        return sum(len(self.acknowledged - listener.payloads) for listener in self.listeners.values())


async def error_of(operation: Awaitable[Any]) -> str | None:
    try:
        await operation
    except (Failure, OSError) as error:
        return str(error)
    return None
