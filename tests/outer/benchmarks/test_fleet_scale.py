"""Measures what a fleet's devices cost the nodes that have nothing to do with them, with and without `route_covers`."""

import asyncio
import itertools
import time
from pathlib import Path

import pytest

from benchmarks.rig import started
from kit.cluster import CALM, Cluster, Node, partition_of
from kit.mqtt.asynchronous import AsyncClient
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.timeout(0)

COVER = "cmd/+/set"
BYSTANDER_BYTES_MAX = 50
# With fewer devices, the fluctuations of the resident memory exceed that bound.
RESIDENT_DEVICES_MIN = 200_000
# Long enough for checkpoints to be written, and for freed memory to return to the system.
SETTLE_S = 15
# A busy node refuses the connects that would wait too long.
CONNECTS_AT_ONCE = 16
FILTERS_PER_PACKET = 1000
FILTERS_PER_CONNECTION = 10_000


def cluster_of(magpie: Path, nodes: int, partitions: int, is_covered: bool) -> Cluster:
    settings: dict[str, object] = {"partitions": partitions, "cluster.log_retain": "8s", "session.publish_deadline": "60s"}
    return Cluster(magpie, nodes, CALM, settings | ({"route_covers": COVER} if is_covered else {}))


def memory(node: Node) -> tuple[float, float, int]:
    """The node's estimates for its control group and for its partitions, and its resident memory without files."""
    return node.api.metric("magpie_control_memory_bytes"), node.api.metric("magpie_replica_memory_bytes"), node.memory_bytes("RssAnon")


def growth(node: Node, before: tuple[float, float, int], count: int) -> list[float]:
    return [(now - then) / count for now, then in zip(memory(node), before)]


async def connect_all(names: list[str], nodes: list[Node]) -> list[AsyncClient]:
    turns = asyncio.Semaphore(CONNECTS_AT_ONCE)

    async def connect(name: str, node: Node) -> AsyncClient:
        async with turns:
            device = await AsyncClient(name).connect(node.mqtt, expiry_s=3600)
            await device.subscribe(f"cmd/{name}/set")
            return device

    return await asyncio.gather(*map(connect, names, itertools.cycle(nodes)))


async def run_fleet(cluster: Cluster, partitions: int, count: int, is_covered: bool) -> None:
    """The last node gets no connection. If it lacks some partitions, all sessions are in those."""
    *homes, bystander = cluster.nodes
    foreign = {str(partition) for partition in range(partitions)} - bystander.replicas()
    candidates = (f"meter-{number:07}" for number in itertools.count())
    names = list(itertools.islice((it for it in candidates if not foreign or str(partition_of(it, partitions)) in foreign), count))
    readings: set[bytes] = set()
    for number, node in enumerate(homes[:2]):
        worker = await AsyncClient(f"worker-{number}", readings.add).connect(node.mqtt)
        await worker.subscribe("$share/ingest/meters/+/reading")
    await asyncio.sleep(SETTLE_S)

    before, routes_before = memory(bystander), bystander.status()["routes"]
    devices = await connect_all(names, homes)
    await asyncio.sleep(SETTLE_S)
    control, sessions, resident = growth(bystander, before, count)
    routes = bystander.status()["routes"] - routes_before

    await asyncio.gather(*(it.publish(f"meters/{it.name}/reading", it.name.encode()) for it in devices))
    await asyncio.to_thread(wait_until, "all readings", 120, lambda: len(readings) == count)
    await asyncio.sleep(SETTLE_S)
    await asyncio.to_thread(wait_until, "trimmed logs", 120, lambda: cluster.metric("magpie_messages_young") == 0)
    asked = cluster.metric("magpie_retention_query_topics_total")

    commanded = asyncio.Event()
    devices[-1].on_message = lambda _: commanded.set()
    await devices[0].publish(f"cmd/{names[-1]}/set", b"on")
    await asyncio.wait_for(commanded.wait(), 60)
    print(
        f"{len(cluster.nodes)} nodes, {partitions} partitions, {count} devices, {'with' if is_covered else 'no'} cover: {routes} routes; "
        f"on a node without their connections, {control:.1f} bytes each for routes and {sessions:.1f} for sessions by its estimates, "
        f"and {resident:.0f} resident; {asked:.0f} topics in retention queries"
    )
    assert asked == 0
    assert routes == (1 if is_covered else count)
    if is_covered and foreign:
        assert control + sessions <= BYSTANDER_BYTES_MAX
        assert count < RESIDENT_DEVICES_MIN or resident <= BYSTANDER_BYTES_MAX


@pytest.mark.parametrize("is_covered", [False, True], ids=["plain", "covered"])
@pytest.mark.parametrize(("nodes", "partitions"), [(3, 8), (9, 24)])
def test_devices(magpie, parameter, nodes, partitions, is_covered):
    """Each device has a persistent session and a command filter, and publishes a reading for a share group."""
    with started(cluster_of(magpie, nodes, partitions, is_covered)) as cluster:
        asyncio.run(run_fleet(cluster, partitions, parameter("devices", 10_000), is_covered))


@pytest.mark.parametrize("is_covered", [False, True], ids=["plain", "covered"])
def test_routes(magpie, parameter, is_covered):
    """The resident memory per command filter, on the node of its connection and on the others. No session is persistent."""
    count = parameter("filters", 1_000_000)
    with started(cluster_of(magpie, 3, 3, is_covered)) as cluster:
        home, *others = cluster.nodes
        time.sleep(SETTLE_S)
        before, cpu_before = [memory(node) for node in cluster.nodes], cluster.cpu_s()
        gateways = []
        for first in range(0, count, FILTERS_PER_PACKET):
            if first % FILTERS_PER_CONNECTION == 0:
                gateways.append(Client(home.mqtt, f"gateway-{first}", keep_alive_s=0))
            gateways[-1].subscribe(*(f"cmd/meter-{number:07}/set" for number in range(first, min(first + FILTERS_PER_PACKET, count))), qos=1)
        wait_until("all routes", 120, lambda: all(node.status()["routes"] == (1 if is_covered else count) for node in others))
        cpu_s = cluster.cpu_s() - cpu_before
        time.sleep(SETTLE_S)
        own, *rest = (growth(node, then, count) for node, then in zip(cluster.nodes, before))
    resident = max(it[2] for it in rest)
    print(
        f"{count} filters, {'with' if is_covered else 'no'} cover: {own[2]:.0f} resident bytes each on their node, and {resident:.1f} on "
        f"another, which estimates {rest[0][0]:.1f}; {cpu_s:.0f} s of CPU"
    )
    assert not is_covered or count < RESIDENT_DEVICES_MIN or resident <= BYSTANDER_BYTES_MAX
