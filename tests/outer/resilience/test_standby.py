"""Follows docs/guides/standby.md, with a round trip of 100 ms between the sites.

Each node runs in its own network namespace, with the configuration file that `magpie init` has written. Variables move its files and ports, and
`systemctl` starts or stops its process. The suite `production` runs the guide's installation on machines with systemd. This one needs root and TUN devices.
"""

import contextlib
import itertools
import os
import re
import shutil
import signal
import statistics
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

import packets
from kit import manual, programs
from kit.api import path
from kit.cluster import Cluster, Node, variables
from kit.load import Load
from kit.mqtt.blocking import Client
from network import Network
from report import Failure, say, wait_until
from resilience.slow.links import Line, Links

pytestmark = [pytest.mark.long, pytest.mark.release, pytest.mark.timeout(1200)]

PAGE = "guides/standby.md"
ROUND_TRIP_S = 0.1
PATIENCE_S = 120
PUBLISHERS = 10
RATE = 500


@dataclass
class Acknowledged:
    topic: str
    id: str
    payload: str
    at: float
    took_s: float


class Sites:
    """Two near nodes, the standby, and two empty machines beside the standby."""

    def __init__(self, magpie: Path, stack: contextlib.ExitStack) -> None:
        network = stack.enter_context(Network(5))
        self.links = Links(network, stack)
        cluster = Cluster(magpie, 5, network=network).with_chats()
        stack.push(cluster)
        self.home, self.magpie = cluster.home, magpie
        *self.near, self.standby = cluster.nodes[:3]
        self.spare = cluster.nodes[3:]
        pairs = [(near.host, far.host) for near in self.near for far in cluster.nodes[2:]]
        self.distance = {route: Line(ROUND_TRIP_S / 2) for pair in pairs for route in (pair, pair[::-1])}
        for node in cluster.nodes:
            node.cluster = 7883
            for flag in ("--seeds", "--cluster-listen"):
                at = node.arguments.index(flag)
                del node.arguments[at:at + 2]

        self.shell(f"magpie init --nodes {self.near[0].host},{self.near[1].host} --to cluster")
        self.shell(manual.blocks(PAGE, "sh", "Set it up")[0].replace("standby1", self.standby.host))
        for node in (*self.near, self.standby):
            self.install(node, "cluster-standby").start()
        self.await_lag(PATIENCE_S)
        for node in self.near:
            wait_until(f"{node.name} is ready", PATIENCE_S, node.is_ready)

    def install(self, node: Node, directory: str, settings: str = "") -> Node:
        """The nodes' certificates are those of `magpie init`, and their secrets those of the rig."""
        files = self.home / directory / node.host
        lines = (files / "magpie.toml").read_text().replace("/etc/magpie", str(files)).splitlines(keepends=True)
        self.config_of(node).write_text("".join(it for it in lines if not it.startswith(("second_", "https_", "mqtts_"))) + settings)
        node.defaults["MAGPIE_CONFIG"] = str(self.config_of(node))
        return node

    def config_of(self, node: Node) -> Path:
        return self.home / f"{node.name}.toml"

    def shell(self, script: str, environment: dict[str, object] | None = None) -> str:
        given = {name: str(value) for name, value in (environment or {}).items()} | {"BINARY": str(self.magpie)}
        return programs.output(["bash", "-euc", f'magpie() {{ "$BINARY" "$@"; }}\n{script}'], PATIENCE_S, stdin="y\n", variables=given, cwd=self.home)

    def follow(self, heading: str, number: int, node: Node, **more: object) -> str:
        """Runs one block of a section on a node, and returns its output."""
        names = {"DATA": node.directory, "OLD": self.home / "old", "NODE": node.name, "BACKUP": self.home / "backup", "OWNER": os.getuid()}
        printed = ""
        for command in manual.blocks(PAGE, "sh", heading)[number].splitlines():
            if command in ("systemctl stop magpie", "systemctl restart magpie"):
                node.stop()
            if command in ("systemctl start magpie", "systemctl restart magpie"):
                node.start()
                wait_until(f"{node.name} is ready", PATIENCE_S, node.is_ready)
            if not command.startswith("systemctl"):
                printed += self.shell(command, names | node.ctl_variables | {"CONFIG": self.config_of(node)} | more)
        return printed

    def lag_s(self, reporter: Node) -> float:
        try:
            return reporter.api.metrics().get("magpie_standby_lag_seconds", float("inf"))
        except Failure:
            return float("inf")

    def await_lag(self, seconds: float) -> None:
        wait_until("the standby is complete", seconds, lambda: self.lag_s(self.near[0]) < 2)

    def publish(self, number: int, until: float, acknowledged: list[Acknowledged]) -> None:
        """Ends at that time, or when its node dies."""
        node, topic, due = self.near[number % 2], f"chat/{number}", time.monotonic()
        wanted = packets.user_property("magpie-want", "id")
        with contextlib.closing(Client(node.mqtt, f"writer{number}", host=node.host, properties=wanted)) as client, contextlib.suppress(packets.Closed, OSError):
            for count in itertools.count():
                if due >= until:
                    return
                began = time.monotonic()
                answer = client.publish(topic, str(count).encode())
                now = time.monotonic()
                assert answer.code < 0x80, answer
                acknowledged.append(Acknowledged(topic, answer.user_properties()["magpie-id"], str(count), now, now - began))
                due += PUBLISHERS / RATE
                time.sleep(max(due - now, 0))

    @contextlib.contextmanager
    def publishing(self, seconds: float) -> Iterator[list[Acknowledged]]:
        acknowledged, until = list[Acknowledged](), time.monotonic() + seconds
        with ThreadPoolExecutor(PUBLISHERS) as pool:
            runs = [pool.submit(self.publish, number, until, acknowledged) for number in range(PUBLISHERS)]
            yield acknowledged
        for run in runs:
            run.result()


@pytest.fixture
def sites(magpie: Path, own_network: None) -> Iterator[Sites]:
    if programs.output_or_none(["unshare", "--net", "ip", "tuntap", "add", "mode", "tun"]) is None:
        pytest.skip("it needs TUN devices")
    with contextlib.ExitStack() as stack:
        yield Sites(magpie, stack)


def stored(node: Node, topic: str) -> dict[str, str]:
    """The payloads in a topic's history, by id."""
    pages = node.api.pages(path("messages", topic), "before", limit=1000)
    return {it["id"]: it["payload"] for page in pages for it in page["messages"]}


def alarms(reporter: Node) -> set[tuple[str, str | None]]:
    """The kind of each alarm, and the node that it is about."""
    return {(it["kind"], it["node"]) for it in reporter.api.alarms()}


def test_publishers_do_not_wait_for_the_standby(sites: Sites) -> None:
    """The times are reported for the manual. Only that no acknowledgement needs a round trip to the standby is required."""
    sites.near[0].api.keep_history()
    waits, lags = {False: list[float](), True: list[float]()}, list[float]()
    for is_far in (False, True) * 3:
        with sites.links.impaired(sites.distance) if is_far else contextlib.nullcontext(), sites.publishing(10) as acknowledged:
            for _ in range(40):
                time.sleep(0.25)
                lags += [sites.lag_s(sites.near[0])] * is_far
        waits[is_far] += [it.took_s for it in acknowledged]
    near_s, far_s = map(statistics.median, waits.values())
    say(f"       {len(waits[True]) / 30:.0f} messages/s; median PUBACK {far_s * 1e3:.2f} ms, {far_s / near_s:.2f} times that without the distance; lag at most {max(lags):.2f} s")
    assert not sites.standby.leads() and not alarms(sites.near[0]) & {("standby_behind", sites.standby.name), ("node_slow", sites.standby.name)}

    with sites.links.impaired({route: Line(loss=1) for route in sites.distance}), sites.publishing(3) as acknowledged:
        wait_until("the alarm is raised", PATIENCE_S, lambda: all(("standby_behind", sites.standby.name) in alarms(it) for it in (sites.near[0], sites.standby)), every=1)
    assert acknowledged and sites.lag_s(sites.standby) >= 30
    sites.await_lag(PATIENCE_S)


def test_every_node_can_be_drained_and_restarted(sites: Sites) -> None:
    with sites.links.impaired(sites.distance):
        assert sites.standby.readiness() == (503, "the node is a standby\n")
        assert "is a standby" in sites.standby.ctl("undrain", code=1).stderr
        with pytest.raises(packets.Closed, match="Connection refused"):
            Client(sites.standby.mqtt, "lost", host=sites.standby.host)
        with Load(sites.near) as load:
            for node in (sites.standby, *sites.near):
                wait_until(f"{node.name} may stop", PATIENCE_S, lambda it=node: it.api.request("GET", "/stoppablez").status == 200)
                load.restarting.add(node)
                node.ctl("drain", "--yes")
                node.stop()
                load.progress()
                node.start()
                wait_until(f"{node.name} has caught up", PATIENCE_S, node.is_synced)
        sites.await_lag(PATIENCE_S)
        assert not sites.standby.leads()


def test_a_standby_keeps_its_data_while_it_is_down(sites: Sites) -> None:
    """A rebuild would make it delete its replicas when it returns, before it has new ones."""
    first, standby = sites.near[0], sites.standby
    sites.shell(f"magpie init --from cluster-standby --add {sites.spare[0].host} --to larger")
    sites.install(sites.spare[0], "larger").start()
    wait_until("the new node has caught up", PATIENCE_S, sites.spare[0].is_synced)
    wait_until("the replicas are in place", PATIENCE_S, lambda: "\nreplicas " not in first.ctl("status").stdout, every=1)
    first.ctl("settings", "set", "cluster.rebuild_after", "2s")
    standby.stop()
    for node in (*sites.near, sites.spare[0]):
        node.stop()
    for node in (*sites.near, sites.spare[0]):
        node.start()
    wait_until("the alarm is raised", PATIENCE_S, lambda: first.is_ready() and ("standby_behind", standby.name) in alarms(first), every=1)
    status = first.ctl("status").stdout
    assert f"{standby.name} is down and has 8 replicas: a standby keeps them" in status and f"standby  {standby.name}: lag unknown" in status, status

    standby.start()
    sites.await_lag(PATIENCE_S)
    first.ctl("replication-factor", "1", "--yes")
    wait_until("an emptied standby is not complete", PATIENCE_S, lambda: "lag unknown" in standby.ctl("status").stdout, every=1)


def test_a_rehearsal_and_a_disaster(sites: Sites) -> None:
    api, standby, spare = sites.near[0].api, sites.standby, sites.spare[0]
    api.keep_history()
    sites.near[0].ctl("backup", sites.home / "backup")
    with sites.links.impaired(sites.distance):
        sites.near[0].ctl("user", "add", "anna", stdin="correct-horse\n")
        api.join([("anna", "chat/first")])
        read, unread = api.publish("chat/first", "read"), api.publish("chat/first", "unread")
        api.call("PUT", path("users", "anna", "chats", "chat/first"), {"read": read})
        chats, began = api.chats("anna")["chats"], time.monotonic()
        wait_until("the standby has the marker", PATIENCE_S, lambda: time.monotonic() - began > sites.lag_s(standby))

        standby.signal(signal.SIGSTOP)
        shutil.copytree(standby.directory, sites.home / "snapshot", ignore=shutil.ignore_patterns("*.sock"))
        standby.signal(signal.SIGCONT)
        spare.defaults |= variables({"cluster_listen": "127.0.0.1:7883"})
        sites.follow("Rehearse", 0, spare, SNAPSHOT=sites.home / "snapshot")
        assert stored(spare, "chat/first") == {read: "read", unread: "unread"}
        spare.stop()

        sites.await_lag(PATIENCE_S)
        with sites.publishing(60) as acknowledged:
            time.sleep(10)
            for node in sites.near:
                node.signal(signal.SIGKILL)
            lost_at = time.monotonic()

    printed = sites.follow("After a disaster", 0, standby)
    lag_s = float(re.findall(r"^standby  \S+: lag ([\d.]+) s, complete as of ", printed, re.MULTILINE)[0])
    say(f"       the new cluster serves after {time.monotonic() - lost_at:.0f} s; the reported lag was {lag_s} s")
    # The status was read after the loss, so its time is no earlier than this one.
    promised = [it for it in acknowledged if it.at < lost_at - lag_s]
    assert len(promised) > len(acknowledged) / 2
    found = {topic: stored(standby, topic) for topic in {it.topic for it in promised}}
    assert [it for it in promised if found[it.topic].get(it.id) != it.payload] == []
    say(f"       {sum(it.id not in found[it.topic] for it in acknowledged)} of {len(acknowledged)} acknowledged messages are lost")
    # `upto` is the position of the read, which a restore raises.
    assert [it | {"upto": ""} for it in standby.api.chats("anna")["chats"]] == [it | {"upto": ""} for it in chats]
    Client(standby.mqtt, "phone", host=standby.host, username="anna", password="correct-horse").disconnect()


def test_a_planned_move_loses_nothing(sites: Sites) -> None:
    def is_calm() -> bool:
        return not re.search(r"^(replicas|history|alarm) ", standby.ctl("status").stdout, re.MULTILINE)

    standby, setting = sites.standby, 'cluster.slow_after = "400ms"\n'
    sites.near[0].api.keep_history()
    ids = {sites.near[0].api.publish("chat/old", "before"): "before"}
    with sites.links.impaired(sites.distance):
        sites.follow("Move on purpose", 0, standby)
        for node in sites.near:
            node.stop()
            sites.install(node, "cluster-standby", setting).start()
            wait_until(f"{node.name} has caught up", PATIENCE_S, node.is_synced)
        sites.shell(f"magpie init --from cluster-standby --add {sites.spare[0].host},{sites.spare[1].host} --to moved")
        for node in sites.spare:
            sites.install(node, "moved", setting).start()
            wait_until(f"{node.name} has caught up", PATIENCE_S, node.is_synced)
        with Load([standby, *sites.spare]) as load:
            for node in sites.near:
                wait_until("the replicas are in place", PATIENCE_S, is_calm, every=1)
                wait_until(f"{node.name} may stop", PATIENCE_S, lambda it=node: it.api.request("GET", "/stoppablez").status == 200)
                sites.follow("Move on purpose", 1, node)
                wait_until(f"{node.name} is down", PATIENCE_S, lambda it=node: ("node_down", it.name) in alarms(standby), every=1)
                sites.follow("Move on purpose", 2, standby, RETIRED=node.name)
                load.progress()
            wait_until("the replicas are in place", PATIENCE_S, is_calm, every=1)
    assert stored(sites.spare[0], "chat/old") == ids
