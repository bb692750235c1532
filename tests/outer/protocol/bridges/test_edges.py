#!/usr/bin/env python3
"""Brokers at the edge, Debian's mosquitto, that are bridged to a cluster as docs/guides/bridges.md shows it: both ways, in both versions.

    tests/outer/bridge.py --magpie target/release/magpie

The suite `interop` runs these steps, too.
"""

import argparse
import contextlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import migration
from clients import ANSWER_S, Paho
from nodes import CALM, Cluster, free_ports
from report import Suite, check, wait_until

MOSQUITTO = shutil.which("mosquitto") or "/usr/sbin/mosquitto"
QOS = (0, 1, 2)
# Until a subscription of QoS 0 is known on the other nodes, also of a machine that is busy.
ROUTES_KNOWN_S = 3.0
# What is added to the file that the manual shows. Mosquitto waits 5 to 30 s by default before it connects again.
ADDED = """
restart_timeout 1
bridge_protocol_version {version}
listener {port} 127.0.0.1
allow_anonymous true
"""


def manual():
    """The configuration that docs/guides/bridges.md shows."""
    text = (Path(__file__).parents[2] / "docs" / "guides" / "bridges.md").read_text()
    return re.search(r"^```conf\n(.*?)^```", text, re.DOTALL | re.MULTILINE)[1]


class Edge:
    """A mosquitto with one bridge."""

    def __init__(self, home, name, version, nodes):
        """It connects to the first of the nodes, and to the next ones when that is gone."""
        self.name, self.version, self.port = name, version, free_ports(1)
        self.log = home / f"{name}.log"
        config = home / f"{name}.conf"
        addresses = " ".join(f"127.0.0.1:{node.mqtt}" for node in nodes)
        shown = re.sub(r"^addresses .*$", f"addresses {addresses}", manual().replace("edge-7", name), flags=re.MULTILINE)
        config.write_text(shown + ADDED.format(port=self.port, version="mqttv50" if version == 5 else "mqttv311"))
        with self.log.open("w") as log:
            self.process = subprocess.Popen([MOSQUITTO, "-v", "-c", str(config)], stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def wait_ready(self):
        wait_until(f"{self.name} listens", ANSWER_S, lambda: "running" in self.log.read_text(errors="replace"))

    def close(self):
        self.process.terminate()
        self.process.wait(10)


class Bridged:
    """Three nodes, and an edge of each version: on the first node and on the second."""

    def __init__(self, magpie):
        self.cluster = Cluster(magpie, defaults=CALM)
        self.home = Path(tempfile.mkdtemp(prefix="magpie-bridge-"))
        # Mosquitto gives up being root.
        self.home.chmod(0o755)
        self.edges, self.clients = [], []
        self.readers, self.writers = {}, {}

    def __enter__(self):
        self.cluster.__enter__()
        return self

    def __exit__(self, *_):
        # All of it, also when one of them does not end.
        with contextlib.ExitStack() as ends:
            ends.callback(shutil.rmtree, self.home, ignore_errors=True)
            ends.callback(self.cluster.__exit__, None, None, None)
            for one in (*self.edges, *self.clients):
                ends.callback(one.close)

    def client(self, port, *filters):
        client = Paho(port, 5)
        self.clients.append(client)
        if filters:
            client.subscribe(*[(name, 2) for name in filters])
        return client

    def begin(self):
        """Each edge says that it is there, to whom asks for it on any node."""
        self.states = self.client(self.cluster.nodes[2].mqtt, "$SYS/broker/connection/+/state")
        nodes = self.cluster.nodes
        for name, version, first in (("edge-4", 4, 0), ("edge-5", 5, 1)):
            edge = Edge(self.home, name, version, nodes[first:] + nodes[:first])
            self.edges.append(edge)
            edge.wait_ready()
            self.await_state(name, b"1")
        late = self.client(self.cluster.nodes[0].mqtt, "$SYS/broker/connection/#")
        told = sorted((m.topic.split("/")[3], m.payload, m.retain) for m in late.take(2))
        check(told == [("edge-4", b"1", True), ("edge-5", b"1", True)], f"the states are {told}")

    def await_state(self, name, state):
        (message,) = self.states.take(1)
        check(message.topic == f"$SYS/broker/connection/{name}/state" and message.payload == state, f"not {name} {state}: {message}")

    def both_ways(self):
        """What is published anywhere comes once to everybody: neither lost nor sent round."""
        places = {f"node{number + 1}": node.mqtt for number, node in enumerate(self.cluster.nodes)}
        places |= {edge.name: edge.port for edge in self.edges}
        self.readers = {name: self.client(port, "shared/#") for name, port in places.items()}
        self.writers = {name: self.client(port) for name, port in places.items()}
        time.sleep(ROUTES_KNOWN_S)
        expected = Counter()
        for name, writer in self.writers.items():
            sent = []
            for qos in QOS:
                for number in range(20):
                    payload = f"{name} {qos} {number}".encode()
                    sent.append(writer.send(f"shared/{name}", payload, qos))
                    expected[payload, qos] += 1
            for mid in sent:
                writer.outcome(mid)
        for name, reader in self.readers.items():
            with reader.changed:
                reader.changed.wait_for(lambda reader=reader: len(reader.all) >= sum(expected.values()), ANSWER_S)
        for name, reader in self.readers.items():
            got = Counter((m.payload, m.qos) for m in reader.settle(0.5))
            missing, extra = expected - got, got - expected
            check(not missing and not extra, f"{name}: missing {sum(missing.values())} {list(missing)[:3]}, "
                                             f"extra {sum(extra.values())} {list(extra)[:3]}")
        return f"{sum(expected.values())} messages to {len(self.readers)} readers"

    def one_way(self):
        node = self.client(self.cluster.nodes[2].mqtt, "sensors/#", "commands/#")
        for edge in self.edges:
            there = self.client(edge.port, "sensors/#", "commands/#")
            there.publish("sensors/door", b"open", 1)
            node.publish(f"edges/{edge.name}/commands/door", b"close", 2)
            node.publish("sensors/cellar", b"not for the edge", 1)
            there.publish("commands/cellar", b"not for the cluster", 1)
            got = sorted((m.topic, m.payload) for m in there.take(3) + there.settle(0.3))
            check(got == [("commands/cellar", b"not for the cluster"), ("commands/door", b"close"), ("sensors/door", b"open")],
                  f"{edge.name} got {got}")
            got = sorted((m.topic, m.payload) for m in node.take(2) + node.settle(0.3))
            check(got == [("sensors/cellar", b"not for the edge"), ("sensors/door", b"open")], f"from {edge.name} came {got}")

    def retained(self):
        """What is retained on one side is so on the other, and what is cleared is cleared."""
        for place, writer in self.writers.items():
            for payload in (b"kept", b""):
                writer.publish(f"shared/kept/{place}", payload, 1, retain=True)
                for name, reader in self.readers.items():
                    (message,) = reader.take(1)
                    check(message.payload == payload, f"{name} got {message}")
                for name, port in (("node3", self.cluster.nodes[2].mqtt), *((edge.name, edge.port) for edge in self.edges)):
                    late = self.client(port, f"shared/kept/{place}")
                    came = [(m.payload, m.retain) for m in (late.take(1) if payload else late.settle(0.2))]
                    check(came == ([(b"kept", True)] if payload else []), f"{name}, from {place}: {came}")

    def many_retained(self):
        """An edge that could not connect has more retained messages than Mosquitto queues by default."""
        node = self.cluster.nodes[0]
        reader = self.client(self.cluster.nodes[2].mqtt)
        reader.subscribe(("sensors/many/#", 1))
        self.cluster.wait_ready()
        node.stop()
        edge = Edge(self.home, "edge-late", 4, [node])
        self.edges.append(edge)
        edge.wait_ready()
        values = migration.retain_many(edge.port, "sensors/many")
        node.start()
        self.cluster.wait_ready()
        wait_until("all retained messages have crossed", 3 * ANSWER_S, lambda: {it.topic for it in reader.all} == set(values))

    def restart(self):
        """The node of a bridge restarts, and the bridge goes to another one. What is published on either side meanwhile arrives, once."""
        edge, node = self.edges[0], self.cluster.nodes[0]
        self.readers.pop("node1").close()
        self.writers.pop("node1").close()
        node.stop()
        for name, writer in self.writers.items():
            for qos in (1, 2):
                writer.publish(f"shared/{name}", f"{name} {qos} meanwhile".encode(), qos)
        self.await_state(edge.name, b"0")
        self.await_state(edge.name, b"1")
        node.start()
        expected = sorted(f"{name} {qos} meanwhile".encode() for name in self.writers for qos in (1, 2))
        for name, reader in self.readers.items():
            got = sorted(m.payload for m in reader.take(len(expected)) + reader.settle(0.5))
            check(got == expected, f"{name}: {got}")


def steps(suite, magpie, only=""):
    """All of them, on nodes of their own."""
    if only not in "bridges":
        return
    bridged = Bridged(magpie)
    if not suite.step("bridges: three nodes start", lambda: bridged.__enter__() and None):
        return
    try:
        suite.step("bridges: mosquitto connects with versions 3.1.1 and 5, and says so", bridged.begin) and all(
            suite.step(f"bridges: {name}", function) for name, function in (
                ("both ways at each QoS, without loops", bridged.both_ways),
                ("one way only, and with a prefix", bridged.one_way),
                ("retained messages", bridged.retained),
                ("the guide to moving from Mosquitto", lambda: migration.move(MOSQUITTO, bridged.home, bridged.cluster.nodes[2])),
                ("the node of a bridge restarts", bridged.restart),
                ("1,500 retained messages", bridged.many_retained),
            ))
    finally:
        bridged.__exit__(None, None, None)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    suite = Suite("bridge", arguments.seed)
    steps(suite, arguments.magpie)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
