"""Starts the brokers that are measured: ours, Mosquitto, FlashMQ, NATS and RabbitMQ."""

import contextlib
import getpass
import os
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import packets
from benchmarks.rig import started
from doors import Door, make_certificate
from kit import programs
from kit.cluster import Cluster, cpu_s, free_ports
from kit.mqtt.blocking import Client
from report import Failure, wait_until

RELEASE, PGO, BASELINE = "MagpieMQ", "With PGO", "Baseline"
NATS_CLUSTER = "cluster {{ name: bench, listen: 127.0.0.1:{port}, routes: [{routes}] }}"


@dataclass(frozen=True)
class Running:
    ports: list[Door]
    pids: list[int]
    # The directories of our nodes' logs.
    logs: tuple[Path, ...] = ()

    def bench_flags(self) -> list[str]:
        door = self.ports[0]
        flags = ["--hosts", ",".join(f"127.0.0.1:{int(port)}" for port in self.ports), "--pid", ",".join(map(str, self.pids))]
        return flags + ["--ws"] * door.is_websocket + ["--cafile", str(door.ca)] * door.is_tls

    def cpu_s(self) -> float:
        return sum(map(cpu_s, self.pids))

    def log_files(self) -> int:
        return sum(len(list(it.iterdir())) for it in self.logs)


@dataclass(frozen=True)
class Broker:
    name: str
    program: Path
    version: str
    nodes_max: int
    # Takes the number of nodes and the transport, and for our builds the flags of the nodes.
    start: Callable[..., contextlib.AbstractContextManager[Running]]

    @property
    def is_ours(self) -> bool:
        return self.name in (RELEASE, PGO, BASELINE)


def installed(magpie: Path, optimized: Path | None = None, baseline: Path | None = None) -> list[Broker]:
    """Our builds come first."""
    builds = {RELEASE: magpie, BASELINE: baseline, PGO: optimized}
    brokers = [Broker(name, path, version_of(path, "--version"), 8, partial(ours, path)) for name, path in builds.items() if path]
    for name, program, flag, nodes_max, start in (
        ("Mosquitto", "mosquitto", "-h", 1, partial(peers, mosquitto_settings)),
        ("FlashMQ", "flashmq", "--version", 1, partial(peers, flashmq_settings)),
        ("NATS", "nats-server", "--version", 3, partial(peers, nats_settings)),
    ):
        if path := shutil.which(program) or shutil.which(program, path="/usr/sbin"):
            brokers.append(Broker(name, Path(path), version_of(path, flag), nodes_max, partial(start, path)))
    return brokers


def rabbitmq_if_installed() -> list[Broker]:
    """It takes long to start and has only plain TCP here, so `installed` leaves it out."""
    if not (server := shutil.which("rabbitmq-server")):
        return []
    # `rabbitmqctl --version` would leave a port mapper behind, which listens on all addresses.
    plugins = Path(server).resolve().parents[1].glob("plugins/rabbit_common-*")
    version = next((it.name.partition("-")[2] for it in plugins), "")
    return [Broker("RabbitMQ", Path(server), version, 3, partial(rabbitmq, server))]


def version_of(program: Path | str, flag: str) -> str:
    found = re.search(r"\d+\.\d+\.\d+", programs.output([program, flag], code=None))
    return found[0] if found else ""


@contextlib.contextmanager
def ours(magpie: Path, nodes: int, transport: str, *flags: str) -> Iterator[Running]:
    cluster = Cluster(magpie, nodes, flags=("--direct-filters", "direct/#", *flags))
    ports = cluster.listen(transport, is_rsa=True)
    with started(cluster):
        yield Running(ports, [node.process.pid for node in cluster.nodes], tuple(node.directory / "log" for node in cluster.nodes))


@contextlib.contextmanager
def peers(settings: Callable[[Path, list[Door]], list[str]], program: str, nodes: int, transport: str) -> Iterator[Running]:
    """Runs one process for each configuration file, and waits until all accept a client."""
    with tempfile.TemporaryDirectory(prefix="benchmarks-") as directory, contextlib.ExitStack() as ends:
        home = Path(directory)
        ca = make_certificate(home, is_rsa=transport != "tcp")
        ports = [Door(free_ports(1), transport, ca) for _ in range(nodes)]
        pids = []
        for number, text in enumerate(settings(home, ports)):
            file = home / f"{number}.conf"
            file.write_text(text)
            process = ends.enter_context(subprocess.Popen([program, "-c", file], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            ends.callback(process.kill)
            pids.append(process.pid)
        for port in ports:
            wait_until(f"{program} accepts a client", 60, partial(accepts, port))
        yield Running(ports, pids)


@contextlib.contextmanager
def rabbitmq(program: str, nodes: int, _transport: str) -> Iterator[Running]:
    """The nodes find each other through their own port mapper. Everything listens on loopback."""
    with tempfile.TemporaryDirectory(prefix="benchmarks-") as directory, contextlib.ExitStack() as ends:
        home = Path(directory)
        shared = os.environ | {"HOME": directory, "ERL_EPMD_ADDRESS": "127.0.0.1", "ERL_EPMD_PORT": str(free_ports(1))}

        def start(command: str, variables: dict[str, str]) -> None:
            process = subprocess.Popen([command], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, env=shared | variables, start_new_session=True)
            ends.enter_context(process)
            ends.callback(os.killpg, process.pid, signal.SIGKILL)

        start("epmd", {})
        (home / "plugins").write_text("[rabbitmq_mqtt].")
        (home / ".erlang.cookie").write_text("benchmarks")
        (home / ".erlang.cookie").chmod(0o400)
        ports = [Door(free_ports(1)) for _ in range(nodes)]
        for number, port in enumerate(ports):
            (home / f"{number}.conf").write_text(rabbitmq_settings(port, nodes))
            files = {"CONFIG_FILE": f"{number}.conf", "ENABLED_PLUGINS_FILE": "plugins", "MNESIA_BASE": "data", "LOG_BASE": "logs", "PID_FILE": f"{number}.pid"}
            variables = {"NODENAME": f"node{number}@localhost", "DIST_PORT": str(free_ports(1))} | {name: str(home / file) for name, file in files.items()}
            start(program, {f"RABBITMQ_{name}": value for name, value in variables.items()})
        for port in ports:
            wait_until("RabbitMQ accepts a client", 120, partial(accepts, port))
        yield Running(ports, [int((home / f"{number}.pid").read_text()) for number in range(nodes)])


def rabbitmq_settings(port: Door, nodes: int) -> str:
    members = "\n".join(f"cluster_formation.classic_config.nodes.{number + 1} = node{number}@localhost" for number in range(nodes))
    return f"""
listeners.tcp = none
distribution.listener.interface = 127.0.0.1
log.file.level = error
mqtt.listeners.tcp.1 = 127.0.0.1:{int(port)}
mqtt.allow_anonymous = true
mqtt.durable_queue_type = quorum
cluster_formation.peer_discovery_backend = classic_config
{members}
"""


def mosquitto_settings(home: Path, ports: list[Door]) -> list[str]:
    (port,) = ports
    tls = f"certfile {home}/server.pem\nkeyfile {home}/server.key"
    return [f"""
user {getpass.getuser()}
allow_anonymous true
connection_messages false
max_queued_messages 0
max_inflight_messages 100
set_tcp_nodelay true
# Mosquitto 2.0 does not start with only a listener for WebSocket.
listener {free_ports(1)} 127.0.0.1
listener {int(port)} 127.0.0.1
socket_domain ipv4
protocol {"websockets" if port.is_websocket else "mqtt"}
{tls * port.is_tls}
"""]


def flashmq_settings(home: Path, ports: list[Door]) -> list[str]:
    (port,) = ports
    tls = f"fullchain {home}/server.pem\nprivkey {home}/server.key"
    return [f"""
allow_anonymous true
log_level error
max_qos_msg_pending_per_client 65535
max_qos_bytes_pending_per_client 1073741824
client_max_write_buffer_size 16777216
listen {{
    protocol {"websockets" if port.is_websocket else "mqtt"}
    inet_protocol ip4
    inet4_bind_address 127.0.0.1
    port {int(port)}
    tcp_nodelay true
    {tls * port.is_tls}
}}
"""]


def nats_settings(home: Path, ports: list[Door]) -> list[str]:
    routes = [free_ports(1) for _ in ports]
    urls = ", ".join(f"nats://127.0.0.1:{route}" for route in routes)
    tls = f'tls {{ cert_file: "{home}/server.pem", key_file: "{home}/server.key" }}'

    def of_node(number: int, port: Door) -> str:
        listener = f"listen: 127.0.0.1:{int(port)}\n{tls * port.is_tls}"
        if port.is_websocket:
            listeners = f"mqtt {{ listen: 127.0.0.1:{free_ports(1)} }}\nwebsocket {{\nno_tls: {str(not port.is_tls).lower()}\n{listener}\n}}"
        else:
            listeners = f"mqtt {{\n{listener}\n}}"
        return f"""
server_name: node{number}
listen: 127.0.0.1:{free_ports(1)}
max_payload: 2MB
jetstream {{ store_dir: "{home}/{number}", sync_interval: always }}
{listeners}
{NATS_CLUSTER.format(port=routes[number], routes=urls) * (len(ports) > 1)}
"""

    return [of_node(number, port) for number, port in enumerate(ports)]


def accepts(port: Door) -> bool:
    try:
        Client(port, f"probe-{int(port)}", 4).close()
    except (OSError, Failure, packets.Closed):
        return False
    return True
