"""The example messenger with small shared limits, and its devices."""

import asyncio
import itertools
import json
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import packets
from kit import programs
from kit.cluster import CALM, partition_of
from kit.mqtt.asynchronous import PATIENCE_S, AsyncClient
from kit.mqtt.decoding import Packet
from messaging.messenger.service import Service
from report import check, wait_until

PARTITIONS = 8
# One partition's share of each limit. The limits for one user stay those of the example.
HISTORY_BYTES = 4 << 20
KEYS = 512
QUEUED_BYTES = 256 << 10
RETAINED_BYTES = 256 << 10
SESSIONS = 16
SCALED_DOWN = {
    "partitions": PARTITIONS,
    "cluster.keys_max": KEYS * PARTITIONS,
    "cluster.message_hold_bytes": f"{QUEUED_BYTES}B",
    "cluster.retained_bytes_max": f"{RETAINED_BYTES * PARTITIONS}B",
    "cluster.sessions_max": SESSIONS * PARTITIONS,
}
PERSISTENT_S = 3600
# The example allows this Message Expiry Interval.
EXPIRY_S = 86_400


@dataclass(frozen=True)
class Login:
    user: str
    client: str
    token: str
    port: int


class Device(AsyncClient):
    """Returns refusals to its caller, and keeps what it receives."""

    def __init__(self, login: Login) -> None:
        super().__init__(login.client)
        self.login = login
        self.deliveries: list[Packet] = []

    async def log_in(self, expiry_s: int) -> Packet:
        await self.open(self.login.port)
        properties = packets.session_expiry(expiry_s)
        return await self.request(0, packets.connect(self.name, 5, False, 0, properties, username=self.login.user, password=self.login.token))

    async def attempt(self, topic: str, payload: str, **options: Any) -> Packet:
        packet_id = next(self.packet_ids)
        return await self.request(packet_id, packets.publish(topic, payload.encode(), 1, packet_id, **options))

    def handle(self, packet: Packet) -> None:
        if packet.kind == packets.PUBLISH:
            self.deliveries.append(packet)
        super().handle(packet)

    def messages(self) -> set[tuple[str, str]]:
        return {(it.topic, it.payload.decode()) for it in self.deliveries}

    def notices(self, topic: str) -> list[dict[str, Any]]:
        return [json.loads(it.payload) for it in self.deliveries if it.topic == f"$chats/{topic}"]


class SmallService(Service):
    def __init__(self, magpie: Path, archive_url: str) -> None:
        super().__init__(magpie, "", CALM, SCALED_DOWN)
        self.disks = None
        self.archive_url = archive_url
        self.nodes = itertools.cycle(self.cluster.nodes)

    def configure(self) -> None:
        programs.run(["./generate-keys"], 30, cwd=self.home)
        self.ctl("apply", "cluster.toml", variables={"PUSH_SINK_URL": f"http://127.0.0.1:{self.push_port}/"})
        self.ctl("history", "set", "chat/+", "--for", "1d", "--bytes", f"{HISTORY_BYTES * PARTITIONS}B", "--yes")
        # The example permits no retained messages, and has no receiver that rejects a user's text.
        self.ctl("acl", "add", "allow", "publish", "status/%u/+")
        like_push = ("--pause-senders", str(self.sink("push")["pause_senders"]))
        self.ctl("sink", "add", "archive", "--filter", "chat/+", "--url", self.archive_url, "--batch", "20", "--no-probe", *like_push)

    def login(self, user: str, partition: int | None = None) -> Login:
        """A new device, with a token like the service's, on the next node."""
        client = f"{user}-{secrets.token_hex(8)}" if partition is None else name_in(partition, f"{user}-")
        return Login(user, client, self.token(user, client), next(self.nodes).mqtt)

    def chat(self, partition: int, users: list[str]) -> str:
        """A group like the service's, which cannot choose the partition."""
        topic = name_in(partition, "chat/")
        options = {"filter": topic, "publish": True, "history": "all", "receipts": True}
        body = {"add": [{"user": user, **options} for user in users]}
        # On a busy machine, the answer can be 503, which asks for a retry.
        wait_until(f"{topic} has its members", PATIENCE_S, lambda: next(self.nodes).api.attempt("POST", "/memberships", body).status == 200)
        return topic

    def sink(self, name: str) -> Any:
        return next(it for it in next(self.nodes).api.get("/sinks")["sinks"] if it["name"] == name)


async def connected(login: Login, expiry_s: int = 0) -> Device:
    device = Device(login)
    connack = await device.log_in(expiry_s)
    check(connack.code == 0, f"{login.user} gets CONNACK {connack.code:#x} {connack.reason()}")
    return device


async def eventually(holds: Callable[[], object]) -> bool:
    """Waits for a condition while the devices keep running. Returns whether it came true."""
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(0.3)
    return True


def new_key() -> bytes:
    return bytes(packets.user_property("magpie-key", secrets.token_hex(8)))


def name_in(partition: int, prefix: str) -> str:
    """A random topic or client id in a partition."""
    while partition_of(name := prefix + secrets.token_hex(8), PARTITIONS) != partition:
        pass
    return name
