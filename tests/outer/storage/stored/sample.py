"""The cluster that runs on a sample, and the content that all samples have."""

import contextlib
import tarfile
import time
from pathlib import Path
from typing import Any, Self

import pytest

import packets
from kit import chats, programs
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from report import check, wait_until

SAMPLES = Path(__file__).with_name("samples")
# The newest come first, because they have the most to check.
NAMES = sorted((file.name.removesuffix(".tar.xz") for file in SAMPLES.glob("*.tar.xz")), key=lambda name: (len(name), name), reverse=True)
# The default tier has time for four samples: the two newest, the first with a backup, and the first of all.
DEFAULT_TIER = {*NAMES[:2], "format-4", "0.1.0"}
# The nodes know each other by these ports. They are below those of the other suites, and of outgoing connections.
CLUSTER_PORTS = (19881, 19882, 19883)
FLOOR = 9
PARTITIONS = 8
DECADE_S = 3650 * 86_400
SETTINGS = {"cluster.delayed": True, "cluster.erasure_record_age": f"{DECADE_S}s"}
# The samples are old, so a start or a restore begins a clock hold, which would delay their scheduled messages.
SHORT_HOLD = {"cluster.clock_hold": "1s"}
WILL_DELAY_S = 30
UNRELEASED_ID = 7
CHAT = [f"message {number}" for number in range(20)]
JOBS = [f"job {number}" for number in range(12)]
LOG = [f"line {number}" for number in range(5)]
ANN = ("-u", "ann", "-P", "correct horse")


class SampleCluster(Cluster):
    """Three nodes on the data directories in `home`."""

    def __init__(self, magpie: Path) -> None:
        super().__init__(magpie, 3, CALM, SETTINGS | SHORT_HOLD | {"partitions": PARTITIONS, "cluster.events": True})
        self.with_chats()
        seeds = [f"127.0.0.1:{port}" for port in CLUSTER_PORTS]
        for node, address in zip(self.nodes, seeds, strict=True):
            node.arguments[node.arguments.index("--cluster-listen") + 1] = address
            node.arguments[node.arguments.index("--seeds") + 1] = ",".join(seeds)

    def without_clock_hold(self) -> Self:
        """Leaves out the setting, which release 0.6.0 refuses. The samples of its formats have no saved time, and so begin no hold."""
        for node in self.nodes:
            del node.defaults["MAGPIE_CLUSTER__CLOCK_HOLD"]
        return self

    def wait_ready(self, seconds: float = 120) -> float:
        return wait_until("all nodes are ready", seconds, lambda: all(node.is_ready() for node in self.nodes), every=0.25)


def marked_format(node: Node) -> int:
    """Returns the data format with which the node's directory is marked."""
    return int((node.directory / "FORMAT").read_text())


def case(name: str, *parameters: object) -> object:
    """Returns the parameters of a test of this sample, in the sample's tier."""
    return pytest.param(name, *parameters, marks=() if name in DEFAULT_TIER else pytest.mark.long)


def unpack(name, home):
    """Leaves holes for the zeros in preallocated files, which are hundreds of megabytes."""
    zeros = bytes(1 << 16)
    with tarfile.open(SAMPLES / f"{name}.tar.xz") as stored:
        for entry in stored:
            path = home / entry.name
            if entry.isdir():
                path.mkdir()
            else:
                with stored.extractfile(entry) as source, path.open("wb") as file:
                    while block := source.read(len(zeros)):
                        if block == zeros:
                            file.seek(source.tell())
                        else:
                            file.write(block)
                    file.truncate()
            path.chmod(entry.mode)


def mosquitto(tool: str, node: Node, *arguments: object) -> list[str]:
    """Runs `mosquitto_pub` or `mosquitto_sub`, and returns its lines."""
    return programs.output([f"mosquitto_{tool}", "-h", node.host, "-p", node.mqtt, *arguments]).splitlines()


@contextlib.contextmanager
def awaiting_will(node: Node):
    """Subscribes at once, and waits for the delayed will at the end of the block."""
    command = ["mosquitto_sub", "-h", node.host, "-p", node.mqtt, "-q", "1", "-t", "gone/#", "-C", "1"]
    with programs.running(command, node.log.with_name("wills")) as subscriber:
        yield
        wait_until("the delayed will arrives", 90, lambda: subscriber.process.poll() is not None)
    check(subscriber.log.read_text() == "bye\n", f"the will is {subscriber.log.read_text()}")


def publish_once(node: Node) -> str:
    """Publishes with an idempotency key, and returns the message id."""
    return node.api.publish("keyed", "once", key="17")


def device(node: Node, user: str, **options: Any) -> Client:
    """Connects with a token that has an `iat`, which a sample requires from data format 9 on."""
    return chats.device(node, user, claims={"iat": int(time.time())}, **options)


def persistent(node, name, is_session_present):
    client = Client(node.mqtt, name, 4, clean=False)
    check(client.connack.is_session_present == is_session_present, f"{name} got {client.connack}")
    return client


def expect(client, kind, packet_id):
    packet = client.take(30)
    check([packet] == packets.split(packets.acknowledge(kind, packet_id))[0], f"{packet} is not packet type {kind} with the id {packet_id}")


def publish_unreleased(node, is_retry):
    """Stops a QoS 2 handshake before its PUBREL."""
    sender = persistent(node, "sender", is_retry)
    sender.send(packets.publish("chat/once", b"exactly once", 2, UNRELEASED_ID, 4, dup=is_retry))
    expect(sender, packets.PUBREC, UNRELEASED_ID)
    return sender
