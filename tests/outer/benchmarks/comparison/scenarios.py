"""The scenarios, and how one broker is measured in one of them."""

import json
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import packets
from benchmarks.comparison.brokers import BASELINE, PGO, RELEASE, Broker, Running
from benchmarks.rig import MESSENGER_SETTLE_S, messenger_cluster, messenger_command, started
from kit import programs
from kit.mqtt.blocking import Client

Figures = dict[str, float]
# Log files are preallocated and leaders have moved to their preferred nodes by then, and an idle cluster has written its first checkpoints.
SETTLE_S, IDLE_SETTLE_S = 2, 6
# The most runs of a second that a log gets to stop growing.
WARM_UPS_MAX = 12
OURS = (RELEASE,)
BOTH_BUILDS = (RELEASE, PGO)
BUT_NATS = (*BOTH_BUILDS, "Mosquitto", "FlashMQ")
ALL = (*BUT_NATS, "NATS")


def deliveries(report: Any) -> Figures:
    return {"cpu": report["servers"]["cpu_us_per_delivered"], "rate": report["delivered_per_s"], "p50": report["latency"]["p50_ms"], "p99": report["latency"]["p99_ms"]}


def connections(report: Any) -> Figures:
    return {"cpu": report["servers_cpu_us_per_connection"], "rate": report["connected_per_s"], "kib": (report["servers_resident_bytes_per_connection"] or 0) / 1024}


def subscriptions(report: Any) -> Figures:
    kib = (report["servers_resident_bytes_per_subscription"] or 0) / 1024
    return {"cpu": report["servers_cpu_us_per_subscription"], "rate": report["subscribed_per_s"], "kib": kib}


def queues(report: Any) -> Figures:
    return {"queued": report["published_per_s"], "delivered": report["drained_per_s"]}


def operations(report: Any) -> Figures:
    return {it["name"]: it["cpu_us_each"] for it in report["phases"]} | {"mib": max(report["resident_bytes"]) / 2**20}


def warm_up(running: Running, command: list[str]) -> None:
    """Repeats a load until the log reuses its files. Only a new node has to fill each file with zeros first."""
    for _ in range(WARM_UPS_MAX):
        before = running.log_files()
        programs.run([*command, "--warmup", "0s", "--duration", "1s"], 300, code=None)
        if running.log_files() <= before:
            return


@dataclass(frozen=True)
class Scenario:
    title: str
    nodes: int
    # The arguments of `magpie bench`. Without any, the brokers are idle.
    bench: str = ""
    # NATS 2.9 has neither QoS 2 nor shared subscriptions.
    brokers: tuple[str, ...] = ALL
    read: Callable[[Any], Figures] = deliveries
    partitions: int = 8
    offline_sessions: int = 0
    transport: str = "tcp"
    settle_s: float = SETTLE_S
    # Whether the load fills files of the log within seconds.
    warms_up: bool = False

    @property
    def rate(self) -> int | None:
        """The messages or connections per second, unless the load saturates the broker."""
        found = re.search(r"--rate (\d+)", self.bench)
        return int(found[1]) if found else None

    def takes(self, broker: Broker) -> bool:
        return broker.name == BASELINE or (broker.name in self.brokers and broker.nodes_max >= self.nodes)

    def measure(self, broker: Broker, generator: Path, seconds: int) -> Figures | None:
        """Returns None if the broker has not kept the guarantees of the QoS, or has dropped a client."""
        flags = ("--partitions", str(self.partitions)) if broker.is_ours else ()
        with broker.start(self.nodes, self.transport, *flags) as running:
            if not self.bench:
                return self.measure_idle(running, seconds)
            if broker.is_ours or self.nodes > 1:
                # A single node has no leaders to move.
                time.sleep(self.settle_s if self.nodes > 1 else min(self.settle_s, 1))
            command = [str(generator), "bench", *self.bench.split(), *running.bench_flags(), "--json"]
            if self.read is deliveries:
                if broker.is_ours and self.warms_up:
                    warm_up(running, command)
                command += ["--warmup", "500ms", "--duration", f"{seconds}s"]
            return self.run(broker, command, seconds)

    def run(self, broker: Broker, command: list[str], seconds: int) -> Figures | None:
        ran = programs.run(command, seconds + 300, code=None)
        if ran.returncode != 0:
            print(f"{broker.name} failed in `{self.bench}`: {ran.stderr.strip() or ran.stdout}")
            return None
        return self.read(json.loads(ran.stdout))

    def measure_idle(self, running: Running, seconds: int) -> Figures:
        for number in range(self.offline_sessions):
            client = Client(running.ports[number % self.nodes], f"device-{number}", 5, clean=False, properties=packets.session_expiry(86400))
            client.close(in_order=True)
        time.sleep(IDLE_SETTLE_S)
        before = running.cpu_s()
        time.sleep(seconds)
        return {"percent": (running.cpu_s() - before) / seconds * 100}


class Messenger(Scenario):
    """`bench` has the flags of `magpie bench messenger`, which also needs the HTTP API and its own settings."""

    def measure(self, broker: Broker, generator: Path, seconds: int) -> Figures | None:
        with started(messenger_cluster(broker.program, self.nodes, self.partitions)) as cluster:
            time.sleep(MESSENGER_SETTLE_S)
            return self.run(broker, messenger_command(generator, cluster, self.bench), seconds)


MESSENGER = [
    Messenger("3 nodes, 8 partitions", 3, "--users 4000 --online 1000", BOTH_BUILDS, operations),
    Messenger("With persistent sessions", 3, "--users 4000 --online 1000 --durable", OURS, operations),
    Messenger("With 20,000 users, 3,000 online", 3, "--users 20000 --online 3000", OURS, operations),
    Messenger("5 nodes, 32 partitions", 5, "--users 4000 --online 1000", OURS, operations, partitions=32),
    Messenger("8 nodes, 64 partitions", 8, "--users 4000 --online 1000", OURS, operations, partitions=64),
]
QOS0 = Scenario("One node, QoS 0", 1, "pubsub -q 0")
QOS1 = Scenario("One node, QoS 1", 1, "pubsub -q 1", warms_up=True)
FANOUT = Scenario("One node, fan-out to 500", 1, "fanout -q 0")
LARGE = Scenario("One node, QoS 0, 64 KiB", 1, "pubsub -q 0 --size 65536 --window 8")
SHARED = Scenario("One node, shared subscription, QoS 1", 1, "fanin -q 1 --publishers 100 --subscribers 4 --shared", BUT_NATS)
QOS0_ACROSS = Scenario("Three nodes, QoS 0", 3, "pubsub -q 0 --cross")
QOS1_ACROSS = Scenario("Three nodes, QoS 1, persistent sessions", 3, "pubsub -q 1 --cross --durable")
QOS2_ACROSS = Scenario("Three nodes, QoS 2, persistent sessions", 3, "pubsub -q 2 --cross --durable", OURS)
SATURATED = [
    QOS0,
    QOS1,
    Scenario("One node, QoS 1, direct class", 1, "pubsub -q 1 --topic-prefix direct/x", OURS),
    Scenario("One node, QoS 2, persistent sessions", 1, "pubsub -q 2 --durable", BUT_NATS),
    FANOUT,
    Scenario("One node, fan-in of 100", 1, "fanin -q 0 --publishers 100 --subscribers 1"),
    Scenario("One node, shared subscription, QoS 0", 1, "fanin -q 0 --publishers 100 --subscribers 4 --shared", BUT_NATS),
    SHARED,
    Scenario("One node, QoS 1, 1 KiB", 1, "pubsub -q 1 --size 1024", warms_up=True),
    LARGE,
    Scenario("One node, QoS 1, 64 KiB", 1, "pubsub -q 1 --size 65536 --window 8", warms_up=True),
    QOS0_ACROSS,
    QOS1_ACROSS,
    Scenario("Three nodes, QoS 1, 64 KiB", 3, "pubsub -q 1 --cross --size 65536 --window 8", OURS, warms_up=True),
    QOS2_ACROSS,
]
# By QoS and messages per second.
PACED = {
    (qos, rate): Scenario(f"Three nodes, QoS {qos}, {rate:,} per second", 3, f"latency -q {qos} --cross --rate {rate}")
    for qos in (0, 1)
    for rate in (100, 1000, 5000, 20000)
}
LONE = Scenario("One node, QoS 0, 1,000 per second", 1, "latency -q 0 --rate 1000", BUT_NATS)
BACKENDS = [
    Scenario(f"{name}, shared subscription, QoS 1, 500 per second", nodes, "fanin -q 1 --publishers 50 --subscribers 4 --shared --rate 500", BUT_NATS)
    for name, nodes in (("One node", 1), ("Three nodes", 3))
]
EVERYDAY = [*PACED.values(), LONE, *BACKENDS]
IDLE = [
    Scenario(f"{partitions} partitions{', 500 offline sessions' * offline}", 3, "", OURS if offline or partitions > 8 else ALL, partitions=partitions, offline_sessions=500 * offline)
    for partitions in (8, 64)
    for offline in (False, True)
]
WILDCARDS = Scenario("Subscribe with a wildcard", 1, "subscribe --wildcards", BUT_NATS, subscriptions)
TLS_CONNECT = Scenario("Connect with a full TLS handshake, RSA 2048", 1, "connect --clients 3000", BUT_NATS, connections, transport="tls")
ARRIVALS = [
    Scenario("Connect and disconnect", 1, "connect --clients 10000", BUT_NATS, connections),
    TLS_CONNECT,
    Scenario("Subscribe", 1, "subscribe", BUT_NATS, subscriptions),
    WILDCARDS,
]
HELD = Scenario("An idle connection", 1, "connect --clients 5000 --rate 5000 --hold 1s", BUT_NATS, connections)
HELD_TLS = Scenario("An idle TLS connection", 1, "connect --clients 3000 --rate 1000 --hold 1s", BUT_NATS, connections, transport="tls")
OFFLINE = [Scenario(f"QoS {qos}", 3, f"offline -q {qos}", OURS, queues) for qos in (1, 2)]
SCENARIOS = [*MESSENGER, *SATURATED, *EVERYDAY, *IDLE, *ARRIVALS, HELD, HELD_TLS, *OFFLINE]
