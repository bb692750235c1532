"""A cluster with chats and default timeouts, behind the load balancer of deploy/compose."""

import asyncio
import contextlib
from pathlib import Path
from typing import Any

from links import Links

from chats.rig import call
from disks import Disks
from kit.haproxy import Balancer
from kit.logins import SECRET
from network import Network
from nodes import Cluster, Node, free_ports, http
from report import wait_until


class Rig:
    def __init__(self, magpie: Path, count: int, has_disks: bool, stack: contextlib.ExitStack) -> None:
        self.magpie = magpie
        network = stack.enter_context(Network(count))
        self.links = Links(network, stack)
        self.cluster = Cluster(magpie, count, network=network)
        self.nodes: list[Node] = self.cluster.nodes
        stack.enter_context(self.cluster.keeping_home())
        self.disks = stack.enter_context(Disks(self.cluster)).by_node if has_disks else {}
        # Clients use this port to bypass the load balancer.
        self.plain_port = free_ports(1)
        (self.cluster.home / "jwt").write_text(SECRET)
        for node in self.nodes:
            node.environment = {
                "MAGPIE_AUTH__JWT_SECRET_FILE": str(self.cluster.home / "jwt"),
                "MAGPIE_CLUSTER__CHATS": "true",
                "MAGPIE_PROXY_PROTOCOL": "true",
                "MAGPIE_MQTT_PLAIN_LISTEN": f"{node.host}:{self.plain_port}",
            }
        stack.enter_context(self.cluster)
        for node in self.nodes:
            stack.callback(node.kill)
        self.balancer = Balancer(self.cluster, stack)
        call(self.nodes[0], "PUT", "/history-rules/chat%2F%23", {"for_s": 86_400, "bytes_max": 1 << 28})
        wait_until("every node leads a partition", 60, lambda: all(led_by(node) - {"control"} for node in self.nodes), every=0.5)

    def victim(self, leads_control: bool) -> Node:
        return next(node for node in self.nodes if ("control" in led_by(node)) == leads_control)


def led_by(node: Node) -> set[str]:
    return {group["group"] for group in node.status()["groups"] if group["leading"]}


async def api(node: Node, method: str, path: str, body: Any = None, status: int = 200) -> Any:
    return await asyncio.to_thread(call, node, method, path, body, status)


async def health(node: Node, path: str) -> tuple[int, str]:
    return await asyncio.to_thread(http, node.http, path, host=node.host, seconds=15)


async def groups(nodes: list[Node]) -> list[dict[str, Any]]:
    """Returns each Raft group as the replica with the highest term reports it."""
    replicas = [group for node in nodes for group in (await api(node, "GET", "/status"))["groups"]]
    return list({it["group"]: it for it in sorted(replicas, key=lambda it: (it["term"], it["leading"]))}.values())


async def terms(nodes: list[Node]) -> int:
    return sum(group["term"] for group in await groups(nodes))
