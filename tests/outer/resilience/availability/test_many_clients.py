"""One of three nodes holds very many idle clients, over streams within its process. Operators work with them, and then it is killed or drained."""

import contextlib
import subprocess
import time
from collections.abc import Callable

import pytest

import packets
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until
from resilience.availability.probes import probed, total

pytestmark = [pytest.mark.release, pytest.mark.timeout(7200)]

SUBSCRIPTIONS = 3
KEEP_ALIVE_S = 60
WITHIN_S = 1200


@pytest.fixture
def clients(long, parameter):
    return parameter("many", 1_000_000 if long else 5_000)


@pytest.fixture
def cluster(magpie, clients):
    """The last node has the clients."""
    cluster = Cluster(magpie)
    full = cluster.nodes[-1]
    full.environment["MAGPIE_CLUSTER__ROUTE_LINGER"] = "1s"
    full.arguments.append(f"--in-memory-clients={clients}")
    with cluster:
        with probed(cluster.nodes, "connect"):
            wait_for([full], "magpie_subscriptions", clients * SUBSCRIPTIONS)
        yield cluster


def test_a_full_node_serves_operators_and_its_death_publishes_each_will_once(cluster, clients, long):
    if long:
        measure_idle(cluster, KEEP_ALIVE_S)
    broadcast(cluster, clients)
    look_up(cluster.nodes[-1], clients)
    change_acl(cluster, clients / 50_000)
    expect_wills(cluster, clients, "death", cluster.nodes[-1].kill)


@pytest.mark.long
def test_the_drain_of_a_full_node_publishes_each_will_once(cluster, clients):
    expect_wills(cluster, clients, "drain", lambda: cluster.nodes[-1].ctl("drain", "--yes", "--timeout", WITHIN_S, seconds=2 * WITHIN_S))


def wait_for(nodes: list[Node], metric: str, value: float, **labels: object) -> None:
    wait_until(f"{metric} is {value}", WITHIN_S, lambda: total(nodes, metric, **labels) == value, every=0.5)


def measure_idle(cluster: Cluster, seconds: float) -> None:
    time.sleep(seconds / 2)
    before = [node.cpu_s() for node in cluster.nodes]
    time.sleep(seconds)
    for node, cpu in zip(cluster.nodes, before):
        print(f"idle {node.name}: {node.memory_bytes() / 2**30:.2f} GiB, {(node.cpu_s() - cpu) / seconds:.1%} of a core")


def broadcast(cluster: Cluster, clients: int) -> None:
    first, _, full = cluster.nodes
    publisher = Client(first.mqtt, "announcer", 4)
    for qos in (0, 1):
        before = full.api.metric("magpie_messages_sent_total", qos=qos)
        with probed(cluster.nodes, f"a QoS {qos} message to all"):
            publisher.send(packets.publish("all", b"news", qos, 1, 4))
            wait_for([full], "magpie_messages_sent_total", before + clients, qos=qos)


def look_up(full: Node, clients: int) -> None:
    last = f"device-{clients - 1}"
    for route, expected in {"/clients?limit=100": "device-0", f"/clients?search={last}": last, "/sessions?limit=100": "device-0"}.items():
        began = time.monotonic()
        response = full.api.attempt("GET", route)
        assert response.status == 200 and f'"{expected}"' in response.text, f"{route}: {response.status} {response.text[:300]}"
        print(f"GET {route}: {time.monotonic() - began:.2f} s")


def change_acl(cluster: Cluster, seconds: float) -> None:
    full = cluster.nodes[-1]
    with probed(cluster.nodes, "an ACL change"):
        closed = full.api.metric("magpie_connections_closed_total")
        full.ctl("acl", "add", "allow", "all", "#", "--yes", seconds=WITHIN_S)
        time.sleep(seconds)
        # The probe of the previous phase may close late.
        assert full.api.metric("magpie_connections_closed_total") <= closed + 1, "clients were dropped"


def expect_wills(cluster: Cluster, clients: int, phase: str, end_clients: Callable[[], object]) -> None:
    others = cluster.nodes[:-1]
    wills = cluster.home / "wills"
    command = [cluster.magpie, "sub", "-p", str(others[0].mqtt), "-t", "will/#", "-q", "1", "-v", "-c", "-i", "wills"]
    with wills.open("w") as output, subprocess.Popen(command, stdout=output) as subscriber, contextlib.ExitStack() as stack:
        stack.callback(subscriber.kill)
        wait_for(others, "magpie_subscriptions", 1)
        size = sum(len(f"will/{number} offline\n") for number in range(clients))
        with probed(others, phase):
            end_clients()
            wait_until("all wills arrive", WITHIN_S, lambda: wills.stat().st_size >= size, every=0.5)
            # Only the subscriber's route may be left.
            wait_for(others[:1], "magpie_routes", 1)
        lines = wills.read_text().splitlines()
    assert len(lines) == len(set(lines)) == clients, f"{len(lines)} wills, {len(set(lines))} different ones"
