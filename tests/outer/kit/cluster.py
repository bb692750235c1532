"""The rig of all suites: a cluster of real processes on this machine."""

import contextlib
import json
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any, Self

from doors import FLAGS, Door, make_certificate
from kit import logins, programs
from kit.node import Node, await_log, cpu_s
from kit.ports import free_ports
from network import Network
from report import Failure, check, say, wait_until

__all__ = ["CALM", "DEFAULT_PARTITIONS", "READY_WITHIN_S", "STEADY", "Cluster", "Node", "await_log", "cpu_s", "free_ports", "partition_of", "variables"]

# This allows for a machine that is busy compiling.
READY_WITHIN_S = 60
# Settings for debug builds on a busy machine. An idle node spends most of its CPU time on the heartbeats of its partitions, and the other
# timeouts follow the heartbeat interval. CALM is for clusters in which no node fails: they tolerate a stall of 7.5 s.
CALM = {"MAGPIE_CLUSTER__HEARTBEAT": "1s", "MAGPIE_PARTITIONS": "3"}
# For clusters with failovers: every timeout is twice its default, so a dead node is declared down after 20 s.
STEADY = {"MAGPIE_CLUSTER__HEARTBEAT": "400ms", "MAGPIE_PARTITIONS": "3"}
DEFAULT_PARTITIONS = 8


def variables(settings: dict[str, object]) -> dict[str, str]:
    """Turns settings such as `cluster.chats` into environment variables."""
    return {
        f"MAGPIE_{key.upper().replace('.', '__')}": json.dumps(value) if isinstance(value, bool) else str(value)
        for key, value in settings.items()
    }


def partition_of(key: str, partitions: int = DEFAULT_PARTITIONS) -> int:
    """Returns the partition of a topic or a client id, like `partition_of` in crates/data/state."""
    value = 0xCBF29CE484222325
    for byte in key.encode():
        value = (value ^ byte) * 0x100000001B3 % 2**64
    return ((value ^ value >> 32) * 0x9E3779B97F4A7C15 % 2**64 >> 32) % partitions


class Cluster:
    """Nodes that know each other. They run within a `with` block, and are configured before it."""

    def __init__(
        self, magpie: Path, count: int = 3, defaults: dict[str, str] | None = None, settings: dict[str, object] | None = None,
        flags: Iterable[str] = (), network: Network | None = None,
    ) -> None:
        """`settings` override the variables in `defaults`, such as `CALM`. With a network, each node has its own namespace."""
        self.magpie = magpie
        self.network = network
        self.keeps_home = False
        self.home = Path(tempfile.mkdtemp(prefix="magpie-outer-"))
        for secret in ("secret", "token"):
            (self.home / secret).write_text(secrets.token_hex(16))
        base = free_ports(3 * count)
        hosts = network.hosts if network else ["127.0.0.1"] * count
        seeds = ",".join(f"{hosts[number]}:{base + 2 * count + number}" for number in range(count))
        self.nodes: list[Node] = []
        for number in range(count):
            ports = range(base + number, base + 3 * count, count)
            namespace = network.namespaces[number] if network else None
            node = Node(f"node{number + 1}", magpie, self.home, ports, seeds, flags, hosts[number], namespace)
            node.defaults = (defaults or {}) | variables(settings or {})
            self.nodes.append(node)

    def configure(self, settings: dict[str, object]) -> Self:
        """Gives all nodes these settings from their next start."""
        for node in self.nodes:
            node.defaults |= variables(settings)
        return self

    def with_chats(self) -> Self:
        """Enables chats, and accepts the tokens of `logins.token`."""
        (self.home / "jwt").write_text(logins.SECRET)
        return self.configure({"auth.jwt_secret_file": self.home / "jwt", "cluster.chats": True})

    def without_token(self) -> Self:
        """Starts the nodes without an API token, as the Debian package does."""
        for node in self.nodes:
            at = node.arguments.index("--api-token-file")
            del node.arguments[at:at + 2]
            node.token = ""
        return self

    def with_fail_points(self) -> Self:
        """Lets `Node.arm` arm the fail points of a debug build."""
        check(b"FAILPOINTS_FILE" in Path(self.magpie).read_bytes(), f"{self.magpie} has no fail points: use a debug build")
        for node in self.nodes:
            node.defaults["FAILPOINTS_FILE"] = str(node.fail_points)
        return self

    def listen(self, transport: str, is_rsa: bool = False) -> list[Door]:
        """Adds a listener for `tls`, `ws` or `wss` on loopback to each node, and returns the ports. The CA is `ca.pem` in `home`.

        For `tcp`, it returns the ports that the nodes already have.
        """
        if transport == "tcp":
            return [Door(node.mqtt) for node in self.nodes]
        if not (self.home / "server.pem").exists():
            make_certificate(self.home, is_rsa)
            for node in self.nodes:
                node.arguments += ["--tls-cert", str(self.home / "server.pem"), "--tls-key", str(self.home / "server.key")]
        ports = [Door(free_ports(1), transport, self.home / "ca.pem") for _ in self.nodes]
        for node, port in zip(self.nodes, ports):
            node.arguments += [FLAGS[transport], f"127.0.0.1:{int(port)}"]
        return ports

    def __enter__(self) -> Self:
        started = time.monotonic()
        try:
            for node in self.nodes:
                node.start()
            self.wait_ready()
        except BaseException:
            self.__exit__()
            raise
        say(f"       {len(self.nodes)} nodes ready after {time.monotonic() - started:.1f} s")
        return self

    def __exit__(self, *_: object) -> None:
        started = [node for node in self.nodes if node.process]
        for node in started:
            node.signal(signal.SIGCONT)
            node.process.terminate()
        for node in started:
            try:
                node.process.wait(15)
            except subprocess.TimeoutExpired:
                node.kill()
        if not self.keeps_home:
            self._remove_home()

    @contextlib.contextmanager
    def keeping_home(self) -> Iterator[None]:
        """Keeps the files until the end of this block, also if the nodes end earlier."""
        self.keeps_home = True
        try:
            yield
        finally:
            self._remove_home()

    def _remove_home(self) -> None:
        if os.environ.get("KEEP_DATA"):
            say(f"       data and logs kept in {self.home}")
        else:
            shutil.rmtree(self.home, ignore_errors=True)

    @contextlib.contextmanager
    def restored(self, *arguments: object, **options: Any) -> Iterator[str]:
        """Runs the cluster after `magpie restore` has made its first node. Yields the output of that command."""
        with self.keeping_home():
            done = programs.run([self.magpie, "restore", *arguments, "--data-dir", self.nodes[0].directory], **{"seconds": 1800} | options)
            with self:
                yield done.stdout + done.stderr

    def wait_ready(self, seconds: float = READY_WITHIN_S) -> float:
        """Waits until every node accepts clients, and returns the time that this took."""
        try:
            return wait_until("all nodes ready", seconds, lambda: all(node.is_ready() for node in self.nodes))
        except Failure as error:
            reasons = "; ".join(f"{node.name} {node.readiness()[1].strip()}" for node in self.nodes)
            raise Failure(f"{error}: {reasons}") from error

    def crash(self) -> None:
        """Kills all nodes, starts them again, and waits until they are ready."""
        for node in self.nodes:
            node.kill()
        for node in self.nodes:
            node.start()
        self.wait_ready()

    def others(self, node: Node | None) -> list[Node]:
        return [other for other in self.nodes if other is not node]

    def leader_of(self, group: int | str) -> Node:
        """Waits for the leader of a partition, or of the group `control`."""
        for _ in range(200):
            for node in self.nodes:
                if str(group) in node.leads():
                    return node
            time.sleep(0.05)
        raise Failure(f"the group {group} has no leader")

    def cpu_s(self) -> float:
        """Returns the CPU time of all nodes together."""
        return sum(node.cpu_s() for node in self.nodes)

    def metric(self, name: str, **labels: object) -> float:
        """Returns the sum over all nodes."""
        return sum(node.api.metric(name, **labels) for node in self.nodes)
