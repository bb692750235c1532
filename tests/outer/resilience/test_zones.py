"""Six nodes in three zones keep acknowledging with any one zone down, whether they had zones from the start or got them later."""

import time

import pytest

import packets
from kit import programs
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from report import Failure, wait_until

pytestmark = pytest.mark.release

# The partitions and the control group.
GROUPS = 9
# Enough to reach every partition.
TOPICS = 64
SETTLED_WITHIN_S = 120


def test_each_of_three_zones_can_be_lost(magpie):
    cluster = Cluster(magpie, 6)
    zones = dict(zip(cluster.nodes, "aabbcc", strict=True))
    for node, zone in zones.items():
        node.arguments += ["--zone", zone]
    with cluster:
        wait_for_spread(zones)
        for zone in "abc":
            lose(cluster, zones, zone)


def test_a_running_cluster_gets_zones_and_survives_the_loss_of_one(magpie):
    with Cluster(magpie, 6) as cluster:
        assert not dependent_groups(cluster.nodes[0]), "a cluster without zones reports some"
        # Zone 1 gets the majority of a partition, so replicas have to move.
        nodes = sorted(cluster.nodes, key=lambda node: "0" not in node.replicas())
        zones = dict(zip(nodes, "112233", strict=True))
        client = Client(nodes[0].mqtt, "writer")
        client.send(packets.publish("before", b"zones", 1, retain=True))
        client.receive(packets.PUBACK, 20)
        client.disconnect()
        for node, zone in zones.items():
            wait_for_health(node, "--stoppable")
            node.stop()
            node.environment["MAGPIE_ZONE"] = zone
            node.start()
            wait_for_health(node, "--synced")
        wait_for_spread(zones)
        lose(cluster, zones, "1")
        client = Client(nodes[0].mqtt, "reader")
        client.subscribe("before", qos=1)
        assert client.receive(packets.PUBLISH, 20).payload == b"zones"


def test_two_zones_raise_the_alarm(magpie):
    cluster = Cluster(magpie)
    for node, zone in zip(cluster.nodes, "aab", strict=True):
        node.arguments += ["--zone", zone]
    with cluster:
        asked = cluster.nodes[2]
        wait_until("the metric", 30, lambda: dependent_groups(asked) == {"a": GROUPS, "b": 0})
        alarms = asked.ctl("alarms").stdout
        assert alarms.count("The loss of zone a would stop the control group and 8 partitions") == 1 and "zone b" not in alarms, alarms


def lose(cluster: Cluster, zones: dict[Node, str], zone: str) -> None:
    """Kills a zone. Every other node acknowledges on every partition, and a session that is resumed in the lost zone gets all of it."""
    lost = [node for node in zones if zones[node] == zone]
    others = [node for node in zones if zones[node] != zone]
    for node in lost:
        node.kill()

    def is_declared_down() -> bool:
        # This takes a commit of the control group.
        return sum(member["state"] == "down" for member in others[0].status()["members"]) == len(lost)

    wait_until(f"zone {zone} is declared down", 60, is_declared_down, every=0.5)
    wait_until("the other zones are ready", 30, lambda: all(node.is_ready() for node in others))
    reader = Client(others[0].mqtt, f"reader-{zone}", 4, clean=False)
    reader.subscribe(f"{zone}/#", qos=1)
    reader.disconnect()
    sent = set()
    for node in others:
        client = Client(node.mqtt, f"writer-{zone}-{node.name}")
        for number in range(TOPICS):
            payload = f"{node.name} {number}".encode()
            assert client.publish(f"{zone}/{number}", payload).code < 0x80, f"{node.name} refuses a message"
            sent.add(payload)
        client.disconnect()
    for node in lost:
        node.start()
    cluster.wait_ready()
    wait_until("the zone has caught up", 60, lambda: all(node.is_synced() for node in lost))
    reader = Client(lost[0].mqtt, f"reader-{zone}", 4, clean=False)
    received = set()
    deadline = time.monotonic() + 20
    for _ in sent:
        message = reader.receive(packets.PUBLISH, deadline - time.monotonic())
        reader.send(packets.acknowledge(packets.PUBACK, message.packet_id))
        received.add(message.payload)
    assert received == sent, "acknowledged messages are missing"
    reader.disconnect()


def wait_for_spread(zones: dict[Node, str]) -> None:
    """Waits until each partition has one voter in every zone, no zone has three voters of the control group, and loads are equal."""
    seen = {}

    def is_spread() -> bool:
        status = {node: node.status() for node in zones}
        zone_of = {status[node]["node_id"]: zone for node, zone in zones.items()}
        groups = [group for one in status.values() for group in one["groups"] if group["leading"]]
        seen["voters"] = {group["group"]: sorted(zone_of[voter] for voter in group["voters"]) for group in groups}
        seen["replicas"] = [len(one["groups"]) - 1 for one in status.values()]
        control = seen["voters"].get("control", [])
        partitions = [voters for group, voters in seen["voters"].items() if group != "control"]
        return (partitions == [sorted(set(zones.values()))] * (GROUPS - 1) and set(seen["replicas"]) == {4}
                and sorted(map(control.count, set(control))) == [1, 2, 2])

    try:
        wait_until("replicas are spread over the zones", SETTLED_WITHIN_S, is_spread, every=0.5)
    except Failure as error:
        raise Failure(f"{error}: {seen}") from error
    asked = next(iter(zones))
    wait_until("no group depends on a zone", 30, lambda: dependent_groups(asked) == dict.fromkeys(zones.values(), 0))
    wait_until("no alarm names a zone", 30, lambda: "zone" not in asked.ctl("alarms").stdout, every=0.5)
    expected = {node.name: zone for node, zone in zones.items()}
    listed = asked.ctl_json("nodes")["nodes"]
    assert {node["name"]: node["zone"] for node in listed} == expected, f"the API lists {listed}"
    table = [line.split() for line in asked.ctl("nodes").stdout.splitlines()]
    assert {row[0]: row[-1] for row in table} == {"NAME": "ZONE", **expected}, f"ctl nodes shows {table}"


def dependent_groups(node: Node) -> dict[str, float]:
    return {series.split('"')[1]: value for series, value in node.api.metrics().items() if series.startswith("magpie_zone_dependent_groups{")}


def wait_for_health(node: Node, flag: str) -> None:
    command = [node.magpie, "health", "--http", f"{node.host}:{node.http}", flag]
    wait_until(f"{node.name} passes {flag}", 60, lambda: programs.run(command, 30, code=None).returncode == 0, every=0.2)
