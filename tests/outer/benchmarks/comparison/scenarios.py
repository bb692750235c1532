"""The scenarios, and how one broker is measured in one of them."""

import json
import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.comparison.brokers import BASELINE, PGO, RELEASE, Broker, Running
from benchmarks.rig import MESSENGER_SETTLE_S, messenger_cluster, messenger_command, started
from kit import programs

Figures = dict[str, float]
# Log files are preallocated and leaders have moved to their preferred nodes by then, and an idle cluster has written its first checkpoints.
SETTLE_S, IDLE_SETTLE_S = 2, 6
# The most runs of a second that a log gets to stop growing.
WARM_UPS_MAX = 12
OURS = (RELEASE,)
BOTH_BUILDS = (RELEASE, PGO)
ONE_NODE = (*BOTH_BUILDS, "Mosquitto", "FlashMQ")
# With persistent sessions, these peers sync a message to a majority too.
DURABLE = (*BOTH_BUILDS, "NATS", "RabbitMQ")


def deliveries(report: Any) -> Figures:
    return {"cpu": report["servers"]["cpu_us_per_delivered"], "rate": report["delivered_per_s"], "p50": report["latency"]["p50_ms"], "p99": report["latency"]["p99_ms"]}


def connections(report: Any) -> Figures:
    return {"cpu": report["servers_cpu_us_per_connection"], "rate": report["connected_per_s"], "kib": (report["servers_resident_bytes_per_connection"] or 0) / 1024}


def subscriptions(report: Any) -> Figures:
    kib = (report["servers_resident_bytes_per_subscription"] or 0) / 1024
    return {"cpu": report["servers_cpu_us_per_subscription"], "rate": report["subscribed_per_s"], "kib": kib}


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
    brokers: tuple[str, ...] = ONE_NODE
    read: Callable[[Any], Figures] = deliveries
    partitions: int = 8
    transport: str = "tcp"
    settle_s: float = SETTLE_S
    # Whether the load fills files of the log within seconds.
    warms_up: bool = False

    @property
    def rate(self) -> int | None:
        """The messages or connections per second, unless the load saturates the broker."""
        found = re.search(r"--rate (\d+)", self.bench)
        return int(found[1]) if found else None

    @property
    def guarantee(self) -> str:
        """Which of the brokers sync a message to disk before they acknowledge it."""
        if "-q 0" in self.bench:
            return "None"
        return "All" if self.nodes > 1 else RELEASE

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
    Messenger("8 nodes, 64 partitions", 8, "--users 4000 --online 1000", OURS, operations, partitions=64),
]

MANY_ON_ONE = [Scenario(f"One node, 2,000 pairs, QoS {qos}", 1, f"pubsub -q {qos} --pairs 2000 --window 1") for qos in (0, 1)]
SIZING = [
    Scenario("Three nodes, 2,000 pairs, QoS 0", 3, "pubsub -q 0 --pairs 2000 --window 1 --cross", BOTH_BUILDS),
    Scenario("Three nodes, 2,000 pairs, QoS 1", 3, "pubsub -q 1 --pairs 2000 --window 1 --cross --durable", BOTH_BUILDS),
]
MANY_DURABLE = Scenario("Three nodes, 300 pairs, QoS 1", 3, "pubsub -q 1 --pairs 300 --window 1 --cross --durable", DURABLE)
MANY = [*MANY_ON_ONE, *SIZING, MANY_DURABLE]

LIGHT_DURABLE = Scenario("Three nodes, QoS 1, 100 per second", 3, "latency -q 1 --cross --durable --rate 100", DURABLE)
LIGHT_SHARED = Scenario("One node, share group, QoS 1, 500 per second", 1, "fanin -q 1 --publishers 50 --subscribers 4 --shared --rate 500")
LIGHT = [
    LIGHT_DURABLE,
    Scenario("Three nodes, QoS 1, 1,000 per second", 3, "latency -q 1 --cross --durable --rate 1000", BOTH_BUILDS),
    Scenario("One node, QoS 0, 1,000 per second", 1, "latency -q 0 --rate 1000"),
    LIGHT_SHARED,
]
IDLE = [Scenario(f"{partitions} partitions", 3, "", OURS, partitions=partitions) for partitions in (8, 64)]

BUSY = [Scenario(f"One node, 50 busy publishers, QoS {qos}", 1, f"pubsub -q {qos}", warms_up=qos > 0) for qos in (0, 1)]
FANOUT = Scenario("One node, fan-out to 500, QoS 0", 1, "fanout -q 0")
SATURATED = [
    *BUSY,
    FANOUT,
    Scenario("One node, share group, QoS 1", 1, "fanin -q 1 --publishers 100 --subscribers 4 --shared"),
    Scenario("One node, QoS 0, 1 KiB", 1, "pubsub -q 0 --size 1024"),
    Scenario("One node, QoS 1, 64 KiB", 1, "pubsub -q 1 --size 65536 --window 8", warms_up=True),
    Scenario("Three nodes, QoS 1", 3, "pubsub -q 1 --cross --durable", BOTH_BUILDS),
    Scenario("Three nodes, QoS 2", 3, "pubsub -q 2 --cross --durable", OURS),
]

ARRIVALS = [
    Scenario("Connect and disconnect", 1, "connect --clients 10000", read=connections),
    Scenario("Connect with a full TLS handshake, RSA 2048", 1, "connect --clients 2000", read=connections, transport="tls"),
    Scenario("Subscribe", 1, "subscribe", read=subscriptions),
]
HELD = [
    Scenario("An idle connection", 1, "connect --clients 5000 --rate 5000 --hold 1s", read=connections),
    Scenario("An idle TLS connection", 1, "connect --clients 3000 --rate 1000 --hold 1s", read=connections, transport="tls"),
]

# The rows of the README.
SUMMARY = [*MANY_ON_ONE, MANY_DURABLE, LIGHT_DURABLE, LIGHT_SHARED, *BUSY, FANOUT]
SCENARIOS = [*MANY, *LIGHT, *IDLE, *SATURATED, *ARRIVALS, *HELD, *MESSENGER]
