"""A cluster with chats and default timeouts, behind the load balancer of deploy/compose."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path
from typing import Any

from disks import Disks
from kit.api import Response
from kit.cluster import Cluster, Node, free_ports
from kit.haproxy import Balancer
from network import Network
from report import wait_until
from resilience.slow.links import Links


class BalancedCluster(Cluster):
    """Starts at once, and runs until `stack` is closed."""

    def __init__(self, magpie: Path, count: int, has_disks: bool, stack: contextlib.ExitStack) -> None:
        network = stack.enter_context(Network(count))
        self.links = Links(network, stack)
        super().__init__(magpie, count, settings={"proxy_protocol": True}, network=network)
        self.with_chats()
        stack.enter_context(self.keeping_home())
        self.disks = stack.enter_context(Disks(self)).by_node if has_disks else {}
        # Clients use this port to bypass the load balancer.
        self.plain_port = free_ports(1)
        for node in self.nodes:
            node.environment["MAGPIE_MQTT_PLAIN_LISTEN"] = f"{node.host}:{self.plain_port}"
        stack.enter_context(self)
        for node in self.nodes:
            stack.callback(node.kill)
        self.balancer = Balancer(self, stack)
        self.nodes[0].api.keep_history(for_s=86_400, bytes_max=1 << 28)
        wait_until("every node leads a partition", 60, lambda: all(node.leads() - {"control"} for node in self.nodes), every=0.5)

    def victim(self, leads_control: bool) -> Node:
        return next(node for node in self.nodes if ("control" in node.leads()) == leads_control)


async def api(node: Node, method: str, path: str, body: Any = None, status: int = 200) -> Any:
    return await asyncio.to_thread(node.api.call, method, path, body, status)


async def health(node: Node, path: str) -> Response:
    return await asyncio.to_thread(replace(node.api, token=None, seconds=15).request, "GET", path)


async def groups(nodes: list[Node]) -> list[dict[str, Any]]:
    """Returns each Raft group as the replica with the highest term reports it."""
    replicas = [group for node in nodes for group in (await api(node, "GET", "/status"))["groups"]]
    return list({it["group"]: it for it in sorted(replicas, key=lambda it: (it["term"], it["leading"]))}.values())


async def terms(nodes: list[Node]) -> int:
    return sum(group["term"] for group in await groups(nodes))
