"""Devices of a cluster that runs `with_chats`, and their requests."""

import json
import time
from typing import Any

import packets
from kit.api import path
from kit.cluster import Node
from kit.logins import token
from kit.mqtt.blocking import Client


def device(node: Node, user: str, client: str = "", version: int = 4, claims: dict[str, Any] | None = None, **options: Any) -> Client:
    """Connects with a token of the user. The client id is the user name, unless `client` is given."""
    password = token({"sub": user, "exp": int(time.time()) + 3600, **(claims or {})})
    return Client(node.mqtt, client or user, version, username=user, password=password, keep_alive_s=0, **options)


def take(client: Client, prefix: str, seconds: float = 20) -> bytes:
    """Returns the payload of the next message whose topic begins with `prefix`."""
    deadline = time.monotonic() + seconds
    while not (packet := client.receive(packets.PUBLISH, deadline - time.monotonic())).topic.startswith(prefix):
        pass
    return packet.payload


def ask(client: Client, chat: str = "", **fields: Any) -> Any:
    """Sends a request of an MQTT 3.1.1 device, and returns the response. It skips notices."""
    client.send(packets.publish(f"$chats/{chat}", json.dumps(fields).encode(), version=4))
    while "event" in (answer := json.loads(take(client, "$chats/"))):
        pass
    return answer


def marker_path(user: str, chat: str) -> str:
    return path("users", user, "chats", chat)
