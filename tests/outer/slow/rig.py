"""A cluster with chats and default timeouts, behind the load balancer of deploy/compose."""

import asyncio
import contextlib
import csv
import re
import subprocess
from pathlib import Path
from typing import Any

from balancer import can_connect
from chats.rig import call
from disks import Disks
from links import Links
from login_services import SECRET
from network import Network
from nodes import Cluster, Node, free_ports, http
from report import wait_until

HAPROXY_CONFIGURATION = Path(__file__).resolve().parents[3] / "deploy/compose/haproxy.cfg"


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


class Balancer:
    """HAProxy. Only the addresses differ from the shipped configuration."""

    def __init__(self, cluster: Cluster, stack: contextlib.ExitStack) -> None:
        self.nodes = {node.name: node for node in cluster.nodes}
        self.port = free_ports(3)
        self.socket = cluster.home / "haproxy.sock"
        text = HAPROXY_CONFIGURATION.read_text()
        text = re.sub(r"^resolvers .*\n( .*\n)+| resolvers .*", "", text, flags=re.MULTILINE)
        text = re.sub(r"(server (node\d)\S*) (\S+)(.*)", self._server, text)
        for offset, address in enumerate(('":${MQTT_INSIDE}"', '":${WEBSOCKET_INSIDE}"', ":9883")):
            text = text.replace(f"bind {address}", f"bind 127.0.0.1:{self.port + offset}")
        configuration = cluster.home / "haproxy.cfg"
        configuration.write_text(f"{text}\nglobal\n    stats socket {self.socket}\n")
        with (cluster.home / "haproxy.log").open("w") as log:
            process = stack.enter_context(subprocess.Popen(["haproxy", "-db", "-f", configuration], stdout=log, stderr=log))
        stack.callback(process.kill)
        wait_until("HAProxy listens", 30, lambda: can_connect(self.port + 2))

    def _server(self, line: re.Match[str]) -> str:
        server, name, address, options = line.groups()
        if node := self.nodes.get(name):
            return f"{server} {node.host}:{node.http if address.endswith(':9883') else node.mqtt}{options}"
        return ""

    async def serving(self) -> set[Node]:
        rows = csv.DictReader((await self._query("show stat api 4 -1")).splitlines())
        return {self.nodes[row["svname"]] for row in rows if row["status"].startswith("UP")}

    async def node_of(self, client_port: int) -> Node | None:
        found = re.search(rf"src=127.0.0.1:{client_port} .* srv=(node\d)", await self._query("show sess"))
        return self.nodes[found[1]] if found else None

    async def _query(self, command: str) -> str:
        reader, writer = await asyncio.open_unix_connection(self.socket)
        with contextlib.closing(writer):
            writer.write(f"{command}\n".encode())
            return (await reader.read()).decode()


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
