"""The rig of the suites: nodes as real processes, each with its API and `magpie ctl`."""

import contextlib
import json
import re
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import nodes
from doors import FLAGS, Door, make_certificate
from kit import logins, programs
from kit.api import Api
from network import Network
from nodes import CALM, READY_WITHIN_S, STEADY, free_ports
from report import Failure, wait_until

__all__ = ["CALM", "READY_WITHIN_S", "STEADY", "Cluster", "Node", "await_log", "cpu_s", "free_ports", "variables"]


def variables(settings: dict[str, object]) -> dict[str, str]:
    """Turns settings such as `cluster.chats` into environment variables."""
    return {
        f"MAGPIE_{key.upper().replace('.', '__')}": json.dumps(value) if isinstance(value, bool) else str(value)
        for key, value in settings.items()
    }


def cpu_s(pid: int) -> float:
    """Returns the CPU time of a process, in the resolution of the scheduler. The clock's id is that of `clock_getcpuclockid`."""
    return time.clock_gettime((~pid << 3) | 2)


def await_log(among: Sequence[nodes.Node], *texts: str, seconds: float) -> list[str]:
    """Waits until one of the nodes has logged a line with all these texts, and returns all such lines so far.

    A node may write a line after its event has become visible, so a test must not read the log only once.
    """
    def read() -> list[str]:
        lines = (line for node in among for line in node.log.read_text(errors="replace").splitlines())
        return [line for line in lines if all(text in line for text in texts)]

    try:
        wait_until(f"a line with {texts} is logged", seconds, read)
    except Failure as error:
        tails = "".join(f"\n-- the last lines of {node.name}\n{node.log_tail()}" for node in among)
        raise Failure(f"{error}{tails}") from None
    return read()


class Node(nodes.Node):
    @property
    def api(self) -> Api:
        return Api(self.host, self.http, self.token)

    @property
    def magpie(self) -> Path:
        """The binary with which the node starts."""
        return Path(self.arguments[self.arguments.index("start") - 1])

    @property
    def ctl_variables(self) -> dict[str, str]:
        """The environment in which `magpie ctl` reaches this node."""
        return {"MAGPIE_HTTP_LISTEN": f"{self.host}:{self.http}", "MAGPIE_API_TOKEN": self.token}

    def ctl(self, *arguments: object, magpie: Path | None = None, variables: dict[str, str] | None = None, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs `magpie ctl` against this node, with the options of `programs.run`."""
        return programs.run([magpie or self.magpie, "ctl", *arguments], variables=self.ctl_variables | (variables or {}), **options)

    def ctl_json(self, *arguments: object, **options: Any) -> Any:
        return json.loads(self.ctl("--json", *arguments, **options).stdout)

    def await_log(self, *texts: str, seconds: float = 30) -> list[str]:
        return await_log([self], *texts, seconds=seconds)

    def cpu_s(self) -> float:
        return cpu_s(self.process.pid)

    def memory_bytes(self, field: str = "VmRSS") -> int:
        """Returns a field of `/proc/PID/status`. The peak is `VmHWM`."""
        return int(re.findall(rf"{field}:\s+(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[0]) << 10

    def leads(self) -> set[str]:
        """Returns the names of the Raft groups that the node leads."""
        return {group["group"] for group in self.status()["groups"] if group["leading"]}

    def replicas(self) -> set[str]:
        """Returns the names of the Raft groups that have a replica on the node."""
        return {group["group"] for group in self.status()["groups"]}

    def is_synced(self) -> bool:
        return replace(self.api, token=None, seconds=3).request("GET", "/syncedz").status == 200


class Cluster(nodes.Cluster):
    """Nodes that know each other. They run within a `with` block, and are configured before it."""

    node_class = Node
    nodes: list[Node]

    def __init__(
        self, magpie: Path, count: int = 3, defaults: dict[str, str] | None = None, settings: dict[str, object] | None = None,
        flags: Iterable[str] = (), network: Network | None = None,
    ) -> None:
        """`settings` override the variables in `defaults`, such as `CALM`. A node's `environment` overrides both."""
        super().__init__(magpie, count, flags, network, defaults or {})
        self.magpie = magpie
        self.configure(settings or {})

    def configure(self, settings: dict[str, object]) -> Self:
        """Gives all nodes these settings from their next start."""
        for node in self.nodes:
            node.defaults |= variables(settings)
        return self

    def with_chats(self) -> Self:
        """Enables chats, and accepts the tokens of `logins.token`."""
        (self.home / "jwt").write_text(logins.SECRET)
        return self.configure({"auth.jwt_secret_file": self.home / "jwt", "cluster.chats": True})

    def listen(self, transport: str) -> list[Door]:
        """Adds a listener for `tls`, `ws` or `wss` on loopback to each node, and returns the ports. The CA is `ca.pem` in `home`."""
        if not (self.home / "server.pem").exists():
            make_certificate(self.home)
            for node in self.nodes:
                node.arguments += ["--tls-cert", str(self.home / "server.pem"), "--tls-key", str(self.home / "server.key")]
        ports = [Door(free_ports(1), transport, self.home / "ca.pem") for _ in self.nodes]
        for node, port in zip(self.nodes, ports):
            node.arguments += [FLAGS[transport], f"127.0.0.1:{int(port)}"]
        return ports

    @contextlib.contextmanager
    def restored(self, *arguments: object, **options: Any) -> Iterator[str]:
        """Runs the cluster after `magpie restore` has made its first node. Yields the output of that command."""
        with self.keeping_home():
            done = programs.run([self.magpie, "restore", *arguments, "--data-dir", self.nodes[0].directory], **{"seconds": 1800} | options)
            with self:
                yield done.stdout + done.stderr

    def cpu_s(self) -> float:
        """Returns the CPU time of all nodes together."""
        return sum(node.cpu_s() for node in self.nodes)

    def metric(self, name: str, **labels: object) -> float:
        """Returns the sum over all nodes."""
        return sum(node.api.metric(name, **labels) for node in self.nodes)
