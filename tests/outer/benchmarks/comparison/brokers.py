"""Starts the brokers that are measured: ours, Mosquitto, FlashMQ and NATS."""

import contextlib
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import packets
from benchmarks.rig import started
from kit import programs
from kit.cluster import Cluster, cpu_s, free_ports
from kit.mqtt.blocking import Client
from report import Failure, wait_until

RELEASE, PGO = "MagpieMQ", "With PGO"
MOSQUITTO_SETTINGS = """
listener {port} 127.0.0.1
allow_anonymous true
connection_messages false
max_queued_messages 0
max_inflight_messages 100
set_tcp_nodelay true
"""
FLASHMQ_SETTINGS = """
allow_anonymous true
log_level error
max_qos_msg_pending_per_client 65535
max_qos_bytes_pending_per_client 1073741824
client_max_write_buffer_size 16777216
listen {{
    protocol mqtt
    inet_protocol ip4
    inet4_bind_address 127.0.0.1
    port {port}
    tcp_nodelay true
}}
"""
NATS_SETTINGS = """
server_name: node{number}
listen: 127.0.0.1:{own}
jetstream {{ store_dir: "{home}/{number}" }}
mqtt {{ listen: 127.0.0.1:{port} }}
"""
NATS_CLUSTER = "cluster {{ name: bench, listen: 127.0.0.1:{port}, routes: [{routes}] }}"


@dataclass(frozen=True)
class Running:
    ports: list[int]
    pids: list[int]

    def cpu_s(self) -> float:
        return sum(map(cpu_s, self.pids))


@dataclass(frozen=True)
class Broker:
    name: str
    program: Path
    version: str
    nodes_max: int
    start: Callable[..., contextlib.AbstractContextManager[Running]]


def installed(magpie: Path, optimized: Path | None) -> list[Broker]:
    """Our builds come first."""
    brokers = [Broker(name, path, version_of(path, "--version"), 8, partial(ours, path)) for name, path in ((RELEASE, magpie), (PGO, optimized)) if path]
    for name, program, flag, nodes_max, start in (
        ("Mosquitto", "mosquitto", "-h", 1, partial(single, MOSQUITTO_SETTINGS)),
        ("FlashMQ", "flashmq", "--version", 1, partial(single, FLASHMQ_SETTINGS)),
        ("NATS", "nats-server", "--version", 3, nats),
    ):
        if path := shutil.which(program) or shutil.which(program, path="/usr/sbin"):
            brokers.append(Broker(name, Path(path), version_of(path, flag), nodes_max, partial(start, path)))
    return brokers


def version_of(program: Path | str, flag: str) -> str:
    found = re.search(r"\d+\.\d+\.\d+", programs.output([program, flag], code=None))
    return found[0] if found else ""


@contextlib.contextmanager
def ours(magpie: Path, nodes: int, *flags: str) -> Iterator[Running]:
    with started(Cluster(magpie, nodes, flags=("--direct-filters", "direct/#", *flags))) as cluster:
        yield Running([node.mqtt for node in cluster.nodes], [node.process.pid for node in cluster.nodes])


@contextlib.contextmanager
def single(settings: str, program: str, _nodes: int) -> Iterator[Running]:
    port = free_ports(1)
    with peers(program, [port], lambda _home: [settings.format(port=port)]) as running:
        yield running


@contextlib.contextmanager
def nats(program: str, nodes: int) -> Iterator[Running]:
    base = free_ports(3 * nodes)
    routes = ", ".join(f"nats://127.0.0.1:{base + 2 * nodes + number}" for number in range(nodes))

    def settings(home: str) -> list[str]:
        return [
            NATS_SETTINGS.format(number=number, home=home, port=base + number, own=base + nodes + number)
            + NATS_CLUSTER.format(port=base + 2 * nodes + number, routes=routes) * (nodes > 1)
            for number in range(nodes)
        ]

    with peers(program, list(range(base, base + nodes)), settings) as running:
        yield running


@contextlib.contextmanager
def peers(program: str, ports: list[int], settings: Callable[[str], list[str]]) -> Iterator[Running]:
    """Runs one process for each configuration file, and waits until all accept a client."""
    with tempfile.TemporaryDirectory(prefix="benchmarks-") as home, contextlib.ExitStack() as ends:
        pids = []
        for number, text in enumerate(settings(home)):
            file = Path(home) / f"{number}.conf"
            file.write_text(text)
            process = ends.enter_context(subprocess.Popen([program, "-c", file], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            ends.callback(process.kill)
            pids.append(process.pid)
        for port in ports:
            wait_until(f"{program} accepts a client", 60, partial(accepts, port))
        yield Running(ports, pids)


def accepts(port: int) -> bool:
    try:
        Client(port, f"probe-{port}", 4).close()
    except (OSError, Failure, packets.Closed):
        return False
    return True
