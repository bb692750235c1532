"""One of three nodes holds very many idle clients, over streams within its process. Operators work with them, and then it is killed or drained."""

import contextlib
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from rig import metric
from storm import probed

import packets
from nodes import Cluster, Node, http
from report import check, say, wait_until

SUBSCRIPTIONS = 3
KEEP_ALIVE_S = 60
WITHIN_S = 1200


def cpu_s(node: Node) -> float:
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def resident_gib(node: Node) -> float:
    return int(re.findall(r"VmRSS:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[0]) / 2**20


class Run:
    def __init__(self, magpie: Path, cluster: Cluster, clients: int) -> None:
        self.magpie, self.cluster, self.clients = magpie, cluster, clients
        *self.others, self.full = cluster.nodes

    @contextlib.contextmanager
    def phase(self, name: str, nodes: list[Node]) -> Iterator[None]:
        figures: list[str] = []
        with probed(nodes, figures, name):
            yield
        say(f"       {figures[0]}")

    def wait_for(self, nodes: list[Node], series: str, value: int) -> None:
        wait_until(f"{series} is {value}", WITHIN_S, lambda: metric(nodes, series) == value, every=0.5)

    def ctl(self, *arguments: str) -> None:
        command = [str(self.magpie), "ctl", "--http", f"127.0.0.1:{self.full.http}", "--token-file", str(self.cluster.home / "token"), *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        check(done.returncode == 0, f"{arguments}: {done.stdout} {done.stderr}")

    def connect(self) -> None:
        with self.phase("connect", self.cluster.nodes):
            self.wait_for([self.full], "magpie_subscriptions", self.clients * SUBSCRIPTIONS)

    def idle(self, seconds: float) -> None:
        time.sleep(seconds / 2)
        before = [cpu_s(node) for node in self.cluster.nodes]
        time.sleep(seconds)
        for node, cpu in zip(self.cluster.nodes, before):
            say(f"       idle {node.name}: {resident_gib(node):.2f} GiB, {(cpu_s(node) - cpu) / seconds:.1%} of a core")

    def broadcast(self) -> None:
        publisher = packets.connected(self.others[0].mqtt, "announcer", 4)
        for qos in (0, 1):
            sent = f'magpie_messages_sent_total{{qos="{qos}"'
            before = int(metric([self.full], sent))
            with self.phase(f"a QoS {qos} message to all", self.cluster.nodes):
                publisher.send(packets.publish("all", b"news", qos, 1, 4))
                self.wait_for([self.full], sent, before + self.clients)

    def look_up(self) -> None:
        last = f"device-{self.clients - 1}"
        requests = {"clients?limit=100": "device-0", f"clients?search={last}": last, "sessions?limit=100": "device-0"}
        for path, expected in requests.items():
            began = time.monotonic()
            status, body = http(self.full.http, f"/api/v1/{path}", token=self.full.token, seconds=60)
            check(status == 200 and f'"{expected}"' in body, f"{path}: {status} {body[:300]}")
            say(f"       GET {path}: {time.monotonic() - began:.2f} s")

    def change_acl(self, seconds: float) -> None:
        with self.phase("an ACL change", self.cluster.nodes):
            closed = metric([self.full], "magpie_connections_closed_total")
            self.ctl("acl", "add", "allow", "all", "#", "--yes")
            time.sleep(seconds)
            # The probe of the previous phase may close late.
            check(metric([self.full], "magpie_connections_closed_total") <= closed + 1, "clients were dropped")

    def end(self, drains: bool) -> None:
        """Either way, each will is published once."""
        wills = self.cluster.home / "wills"
        command = [str(self.magpie), "sub", "-p", str(self.others[0].mqtt), "-t", "will/#", "-q", "1", "-v", "-c", "-i", "wills"]
        with wills.open("w") as output, subprocess.Popen(command, stdout=output) as subscriber, contextlib.ExitStack() as stack:
            stack.callback(subscriber.kill)
            self.wait_for(self.others, "magpie_subscriptions", 1)
            size = sum(len(f"will/{number} offline\n") for number in range(self.clients))
            with self.phase("drain" if drains else "death", self.others):
                if drains:
                    self.ctl("drain", "--yes", "--timeout", str(WITHIN_S))
                else:
                    self.full.kill()
                wait_until("all wills arrive", WITHIN_S, lambda: wills.stat().st_size >= size, every=0.5)
                # Only the subscriber's route may be left.
                self.wait_for(self.others[:1], "magpie_routes", 1)
            lines = wills.read_text().splitlines()
        check(len(lines) == len(set(lines)) == self.clients, f"{len(lines)} wills, {len(set(lines))} different ones")


def run(magpie: Path, clients: int, drains: bool = False, measures: bool = False) -> None:
    cluster = Cluster(magpie)
    cluster.nodes[-1].environment["MAGPIE_CLUSTER__ROUTE_LINGER"] = "1s"
    cluster.nodes[-1].arguments.append(f"--in-memory-clients={clients}")
    with cluster:
        it = Run(magpie, cluster, clients)
        it.connect()
        if measures:
            it.idle(KEEP_ALIVE_S)
        if not drains:
            it.broadcast()
            it.look_up()
            it.change_acl(clients / 50_000)
        it.end(drains)
