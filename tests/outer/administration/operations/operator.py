"""Three nodes and a fourth that starts later, their load balancers, and the operator's tools."""

import asyncio
import contextlib
import json
import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from administration.operations.devices import Devices
from kit.api import Api
from kit.cluster import STEADY, Cluster, Node
from kit.haproxy import HAPROXY_CONFIGURATION, Balancer
from report import check, wait_until

NAMES = ["node1", "node2", "node3", "node4"]
PARTITIONS = 4
# The load balancers have 127.0.0.1.
OPERATOR = "127.0.0.9"


class Operator:
    def __init__(self, magpie: Path, stack: contextlib.ExitStack) -> None:
        self.commands = list[str]()
        settings = {"partitions": PARTITIONS, "proxy_protocol": True, "http.trusted_proxies": "127.0.0.1"}
        self.cluster = Cluster(magpie, len(NAMES), STEADY, settings)
        self.home = self.cluster.home
        self.nodes: list[Node] = list(self.cluster.nodes)
        seeds = ",".join(f"{node.host}:{node.cluster}" for node in self.nodes[:3])
        for node in self.nodes:
            node.arguments[node.arguments.index("--seeds") + 1] = seeds
            node.environment["MAGPIE_AUDIT_LOG"] = str(self.home / f"{node.name}.audit")
            node.environment["MAGPIE_SECOND_API_TOKEN_FILE"] = str(self.home / f"{node.name}.token")
        for node in self.nodes[:3]:
            node.environment |= {"MAGPIE_CLUSTER__EVENTS": "true", "MAGPIE_CLUSTER__SESSIONS_MAX": "160"}
        # With the level `info`, HAProxy logs each request.
        text = HAPROXY_CONFIGURATION.read_text().replace("local0 notice", "local0 info")
        text = text.replace("frontend http\n", 'frontend http\n    log-format "%HM %HP %ST"\n')
        self.shipped = Balancer(self.cluster, stack, text)
        self.round_robin = Balancer(self.cluster, stack, re.sub(r" *use_backend first .*\n", "", text))
        # Other load balancers keep no route on one node, as ours does.
        self.balancer = self.round_robin
        self.cluster.nodes.pop()
        stack.enter_context(self.cluster)
        stack.callback(lambda: [node.kill() for node in self.cluster.nodes])
        self.await_serving(self.nodes[:3])
        self.devices = stack.enter_context(contextlib.closing(Devices(self.shipped.port)))

    def await_serving(self, nodes: list[Node]) -> None:
        def is_settled() -> bool:
            is_ready = all(node.is_ready() for node in nodes)
            return is_ready and all(asyncio.run(it.serving()) == set(nodes) for it in (self.shipped, self.round_robin))

        wait_until(f"the load balancers use {[node.name for node in nodes]}", 60, is_settled, every=0.2)

    def run(self, line: str, code: int = 0, port: int = 0) -> subprocess.CompletedProcess[str]:
        """Runs `magpie ctl` in the cluster's directory, by default through the load balancer."""
        if not port:
            self.commands.append(line)
        return self.nodes[0].ctl("--http", f"127.0.0.1:{port or self.balancer.http}", *shlex.split(line), code=code, cwd=self.home)

    def ctl(self, line: str) -> Any:
        return json.loads(self.run(f"{line} --json").stdout)

    def refuses(self, line: str, words: str) -> None:
        error = self.run(line, 1).stderr
        check(words in error, f"{words!r} is not in {error!r}")

    def api(self, request: str, body: Any = None, status: int = 200, port: int = 0, headers: dict[str, str] | None = None) -> Any:
        method, path = request.split()
        api = Api("127.0.0.1", port or self.balancer.http, self.nodes[0].token, source_address=OPERATOR)
        return api.call(method, path, body, status, {"Content-Type": "application/json"} | (headers or {}))

    def always(self, request: str, pick: Callable[[Any], Any], expected: Any, **options: Any) -> None:
        """Repeats an API request or a command once for each node, which round robin takes in turn."""
        for _ in NAMES:
            found = pick(self.api(request, **options) if request[0].isupper() else self.ctl(request))
            check(found == expected, f"{request} gives {found}, and not {expected}")

    def clients(self) -> dict[str, list[str]]:
        """The client ids by node, as each node reports them without the load balancer."""
        return {node.name: column("clients", "id")(self.api("GET /clients?limit=1000", port=node.http)) for node in self.cluster.nodes}


def column(rows: str, name: str) -> Callable[[Any], list[Any]]:
    return lambda response: sorted(row[name] for row in response[rows])
