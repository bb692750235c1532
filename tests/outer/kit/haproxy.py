"""HAProxy in front of nodes that run as processes."""

import asyncio
import contextlib
import csv
import os
import re
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

from kit import ROOT
from kit.cluster import Cluster, Node
from kit.ports import can_connect, free_ports
from kit.programs import Program, running
from report import wait_until

HAPROXY_CONFIGURATION = ROOT / "deploy/compose/haproxy.cfg"
VANISHED_NODES = HAPROXY_CONFIGURATION.with_name("vanished-nodes.lua")
# The parts of that configuration that matter without containers, and without the PROXY protocol.
MQTT_ONLY = """
defaults
    mode tcp
    timeout connect 2s
    timeout client 1h
    timeout server 1h
    retries 3
    option redispatch 1
listen mqtt
    bind 127.0.0.1:{port}
    balance leastconn
    option httpchk GET /readyz
    http-check expect status 200
"""


@contextlib.contextmanager
def balancing(cluster: Cluster, ports: list[int]) -> Iterator[int]:
    """Spreads connections over one port of each ready node, and yields its own port."""
    port = free_ports(1)
    configuration = cluster.home / f"haproxy-{port}.cfg"
    servers = (f"    server {node.name} 127.0.0.1:{int(to)} check port {node.http} inter 500 fall 2 rise 1\n" for node, to in zip(cluster.nodes, ports))
    configuration.write_text(MQTT_ONLY.format(port=port) + "".join(servers))
    with running(["haproxy", "-db", "-f", configuration], configuration.with_suffix(".log")) as haproxy:
        haproxy.wait_until("HAProxy listens", lambda: can_connect(port), 10)
        yield port


@contextlib.contextmanager
def reloadable(configuration: Path, port: int) -> Iterator[Program]:
    """Runs HAProxy as its service does, so that SIGUSR2 reloads it."""
    with running(["haproxy", "-W", "-db", "-f", configuration], configuration.with_suffix(".log"), start_new_session=True) as haproxy:
        try:
            haproxy.wait_until("HAProxy listens", lambda: can_connect(port))
            yield haproxy
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(haproxy.process.pid, signal.SIGKILL)


class Balancer:
    """HAProxy. Only the addresses differ from the configuration `text`, by default the shipped one."""

    def __init__(self, cluster: Cluster, stack: contextlib.ExitStack, text: str = "") -> None:
        self.nodes = {node.name: node for node in cluster.nodes}
        self.port = free_ports(3)
        self.http = self.port + 2
        self.log = cluster.home / f"haproxy-{self.port}.log"
        self.socket = self.log.with_suffix(".sock")
        text = text or HAPROXY_CONFIGURATION.read_text()
        text = re.sub(r"^resolvers .*\n( .*\n)+| resolvers .*", "", text, flags=re.MULTILINE)
        text = re.sub(r"(server (node\d)\S*) (\S+)(.*)", self._server, text)
        for offset, address in enumerate(('":${MQTT_INSIDE}"', '":${WEBSOCKET_INSIDE}"', ":9883")):
            text = text.replace(f"bind {address}", f"bind 127.0.0.1:{self.port + offset}")
        configuration = self.log.with_suffix(".cfg")
        configuration.write_text(f"{text}\nglobal\n    stats socket {self.socket}\n")
        environment = os.environ | {"VANISHED_NODES_SCRIPT": str(VANISHED_NODES)}
        with self.log.open("w") as log:
            process = stack.enter_context(subprocess.Popen(["haproxy", "-db", "-f", configuration], stdout=log, stderr=log, env=environment))
        stack.callback(process.kill)
        wait_until("HAProxy listens", 30, lambda: can_connect(self.http))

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
