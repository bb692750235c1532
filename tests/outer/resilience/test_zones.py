"""Six nodes in three zones keep acknowledging with any one zone down, whether they had zones from the start or got them later.

    python tests/outer/zones --magpie target/release/magpie [--only TEXT]
"""

import argparse
import json
import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

from clients import Paho
from nodes import Cluster, Node, http
from report import Failure, Suite, check, wait_until

# The partitions and the control group.
GROUPS = 9
# Enough to reach every partition.
TOPICS = 64
SETTLED_WITHIN_S = 120


def from_the_start(magpie: Path) -> None:
    cluster = Cluster(magpie, 6)
    zones = dict(zip(cluster.nodes, "aabbcc", strict=True))
    for node, zone in zones.items():
        node.arguments += ["--zone", zone]
    with cluster:
        wait_for_spread(magpie, zones)
        for zone in "abc":
            lose(cluster, zones, zone)


def added_later(magpie: Path) -> None:
    with Cluster(magpie, 6) as cluster:
        check(not dependent_groups(cluster.nodes[0]), "a cluster without zones reports some")
        # Zone 1 gets the majority of a partition, so replicas have to move.
        nodes = sorted(cluster.nodes, key=lambda node: all(group["group"] != "0" for group in node.status()["groups"]))
        zones = dict(zip(nodes, "112233", strict=True))
        client = Paho(nodes[0].mqtt, 5)
        client.publish("before", b"zones", 1, retain=True)
        client.close()
        for node, zone in zones.items():
            wait_for_health(magpie, node, "--stoppable")
            node.stop()
            node.environment["MAGPIE_ZONE"] = zone
            node.start()
            wait_for_health(magpie, node, "--synced")
        wait_for_spread(magpie, zones)
        lose(cluster, zones, "1")
        client = Paho(nodes[0].mqtt, 5)
        client.subscribe(("before", 1))
        check([message.payload for message in client.take(1)] == [b"zones"], "the retained message is gone")
        client.close()


def two_zones(magpie: Path) -> None:
    cluster = Cluster(magpie)
    for node, zone in zip(cluster.nodes, "aab", strict=True):
        node.arguments += ["--zone", zone]
    with cluster:
        asked = cluster.nodes[2]
        wait_until("the metric", 30, lambda: dependent_groups(asked) == {"a": GROUPS, "b": 0})
        alarms = ctl(magpie, asked, "alarms")
        check(alarms.count("The loss of zone a would stop the control group and 8 partitions") == 1 and "zone b" not in alarms, alarms)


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
    reader = Paho(others[0].mqtt, 4, f"reader-{zone}", clean=False)
    reader.subscribe((f"{zone}/#", 1))
    reader.close()
    sent = set()
    for node in others:
        client = Paho(node.mqtt, 5)
        payloads = [f"{node.name} {number}".encode() for number in range(TOPICS)]
        for pending in [client.send(f"{zone}/{number}", payload, 1) for number, payload in enumerate(payloads)]:
            check(client.outcome(pending) < 0x80, f"{node.name} refuses a message")
        client.close()
        sent.update(payloads)
    for node in lost:
        node.start()
    cluster.wait_ready()
    wait_until("the zone has caught up", 60, lambda: all(http(node.http, "/syncedz")[0] == 200 for node in lost))
    reader = Paho(lost[0].mqtt, 4, f"reader-{zone}", clean=False)
    check({message.payload for message in reader.take(len(sent))} == sent, "acknowledged messages are missing")
    reader.close()


def wait_for_spread(magpie: Path, zones: dict[Node, str]) -> None:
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
    wait_until("no alarm names a zone", 30, lambda: "zone" not in ctl(magpie, asked, "alarms"), every=0.5)
    expected = {node.name: zone for node, zone in zones.items()}
    listed = json.loads(ctl(magpie, asked, "--json", "nodes"))["nodes"]
    check({node["name"]: node["zone"] for node in listed} == expected, f"the API lists {listed}")
    table = [line.split() for line in ctl(magpie, asked, "nodes").splitlines()]
    check({row[0]: row[-1] for row in table} == {"NAME": "ZONE", **expected}, f"ctl nodes shows {table}")


def dependent_groups(node: Node) -> dict[str, int]:
    lines = http(node.http, "/metrics")[1].splitlines()
    return {line.split('"')[1]: int(line.split()[-1]) for line in lines if line.startswith("magpie_zone_dependent_groups{")}


def ctl(magpie: Path, node: Node, *arguments: str) -> str:
    command = [magpie, "ctl", "--http", f"{node.host}:{node.http}", *arguments]
    ran = subprocess.run(command, env={"MAGPIE_API_TOKEN": node.token}, capture_output=True, text=True, timeout=60, check=False)
    check(ran.returncode == 0, ran.stderr)
    return ran.stdout


def wait_for_health(magpie: Path, node: Node, flag: str) -> None:
    command = [magpie, "health", "--http", f"{node.host}:{node.http}", flag]
    wait_until(f"{node.name} passes {flag}", 60, lambda: subprocess.run(command, capture_output=True, timeout=30, check=False).returncode == 0, every=0.2)


CASES = {
    "each of three zones is lost in turn": from_the_start,
    "a running cluster gets zones, and loses one": added_later,
    "two zones raise the alarm": two_zones,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    arguments = parser.parse_args()
    suite = Suite("zones", arguments.seed)
    for name, case in CASES.items():
        if arguments.only in name:
            suite.step(name, case, arguments.magpie.resolve())
    return suite.end()


if __name__ == "__main__":
    raise SystemExit(main())
