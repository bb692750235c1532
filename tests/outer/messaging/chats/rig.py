"""A cluster with chats and tokens, its API, and devices that decide every packet."""

import contextlib
import http.client
import json
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote

import packets
from kit.logins import SECRET, token
from kit.mqtt.blocking import Client
from nodes import Cluster, Node
from report import check


@contextlib.contextmanager
def started(magpie: Path, count: int = 3, defaults: dict[str, str] | None = None, **settings: str) -> Iterator[Cluster]:
    with configured(magpie, count, defaults, **settings) as cluster:
        keep_history(cluster)
        yield cluster


def configured(magpie: Path, count: int = 3, defaults: dict[str, str] | None = None, **settings: str) -> Cluster:
    """The settings are named like their variables, without `MAGPIE_`."""
    cluster = Cluster(magpie, count, defaults=defaults or {})
    (cluster.home / "jwt").write_text(SECRET)
    settings |= {"AUTH__JWT_SECRET_FILE": str(cluster.home / "jwt"), "CLUSTER__CHATS": "true"}
    for node in cluster.nodes:
        node.environment = {f"MAGPIE_{name}": value for name, value in settings.items()}
    return cluster


def keep_history(cluster: Cluster) -> None:
    call(cluster.nodes[0], "PUT", "/history-rules/chat%2F%23", {"for_s": 90 * 86_400, "bytes_max": 50 << 30})


def call(node: Node, method: str, path: str, body: Any = None, status: int = 200) -> Any:
    with contextlib.closing(http.client.HTTPConnection(node.host, node.http, timeout=60)) as connection:
        headers = {"Authorization": f"Bearer {node.token}", "Content-Type": "application/json"}
        connection.request(method, f"/api/v1{path}", None if body is None else json.dumps(body), headers)
        response = connection.getresponse()
        content = response.read()
    check(response.status == status, f"{method} {path}: {response.status} {content!r}")
    return json.loads(content or "null")


def marker_path(user: str, chat: str) -> str:
    return f"/users/{user}/chats/{quote(chat, safe='')}"


def join(node: Node, memberships: list[tuple[str, str]], **options: Any) -> None:
    for at in range(0, len(memberships), 1000):
        call(node, "POST", "/memberships", {"add": [{"user": user, "filter": chat, "publish": True, **options} for user, chat in memberships[at:at + 1000]]})


def send(node: Node, topic: str, payload: str = "x", **fields: Any) -> str:
    """Publishes as a backend, and returns the id."""
    return str(call(node, "POST", "/publish", {"topic": topic, "payload": payload, "qos": 1, **fields})["id"])


def device(node: Node, user: str, client: str = "", version: int = 4, claims: dict[str, Any] | None = None, **options: Any) -> Client:
    password = token({"sub": user, "exp": int(time.time()) + 3600, **(claims or {})})
    return Client(node.mqtt, client or user, version, username=user, password=password, keep_alive_s=0, **options)


def take(raw: Client, prefix: str, seconds: float = 20) -> bytes:
    """The payload of the next message below `prefix`."""
    deadline = time.monotonic() + seconds
    while not (packet := raw.receive(packets.PUBLISH, deadline - time.monotonic())).topic.startswith(prefix):
        pass
    return packet.payload


def ask(raw: Client, chat: str = "", **fields: Any) -> Any:
    """A request of an MQTT 3.1.1 device. It passes over notices."""
    raw.send(packets.publish(f"$chats/{chat}", json.dumps(fields).encode(), version=4))
    while "event" in (answer := json.loads(take(raw, "$chats/"))):
        pass
    return answer
