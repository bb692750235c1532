"""Two nodes die at once, with the default timeouts."""

import itertools
import time

import pytest

import packets
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from kit.mqtt.decoding import Packet, decode
from report import say, wait_until
from resilience.healing.devices import Device, await_service, require_service
from resilience.healing.replicas import await_down, await_replicas, key_in, voters

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]


def test_five_replicas_serve_all_clients_without_any_two_nodes(magpie, random, parameter):
    partitions = 4
    with Cluster(magpie, 6, settings={"partitions": partitions}) as cluster:
        await_replicas(cluster.nodes, partitions)
        devices = [
            Device(f"device-{node.name}", [key_in(it, partitions, f"{node.name}/") for it in range(partitions)], node) for node in cluster.nodes
        ]
        cluster.nodes[0].ctl("replication-factor", 5)
        say(f"five replicas after {await_replicas(cluster.nodes, partitions, 5):.1f} s")

        # The worst pair comes first: the leader of the control group, and the other node with the most leaderships.
        leader = cluster.leader_of("control")
        worst = (leader, max(cluster.others(leader), key=lambda node: len(node.leads())))
        for pair in [worst, *random.sample(list(itertools.combinations(cluster.nodes, 2)), parameter("pairs", 3))]:
            alive = [node for node in cluster.nodes if node not in pair]
            await_service(devices, cluster.nodes)
            died = kill(*pair)
            say(f"without {pair[0].name} and {pair[1].name}, all clients are served after {await_service(devices, alive) - died:.1f} s")
            for node in pair:
                node.start()
            await_replicas(cluster.nodes, partitions, 5)

        # One node that is down leaves a margin for a rolling restart.
        asked, *_, lost = cluster.nodes
        lost.kill()
        await_down(asked, lost)
        wait_until("one more node may fail", 30, lambda: asked.status()["failures_tolerated"] == 1)
        wait_until("the node may stop", 30, lambda: asked.api.request("GET", "/stoppablez").status == 200)
        asked.ctl("drain", "--dry-run")

        assert "confirm it with --yes" in asked.ctl("replication-factor", 3, code=1).stderr
        asked.ctl("replication-factor", 3, "--yes")
        await_replicas(cluster.others(lost), partitions)
        await_service(devices, cluster.others(lost))


def test_nine_nodes_lose_two_and_refuse_only_what_needs_their_partitions(magpie, parameter):
    partitions = parameter("partitions", 9)
    with Cluster(magpie, 9, settings={"partitions": partitions}) as cluster:
        await_replicas(cluster.nodes, partitions)
        placed = voters(cluster.nodes[0])
        shared = {pair: [it for it in sorted(placed) if placed[it] >= {node.name for node in pair}] for pair in itertools.combinations(cluster.nodes, 2)}
        pair = max(shared, key=lambda it: len(shared[it]))
        lost = shared[pair]
        healthy = [it for it in range(partitions) if it not in lost]
        alive = [node for node in cluster.nodes if node not in pair]

        def device(name: str, partition: int, topics: list[int], node: Node) -> Device:
            return Device(key_in(partition, partitions, f"{name}-"), [key_in(it, partitions, f"{name}/") for it in topics], node)

        spared = [device(node.name, partition, healthy, node) for node, partition in zip(cluster.nodes, itertools.cycle(healthy))]
        stranded = device("stranded", lost[0], healthy[:1], pair[0])
        mixed = device("mixed", healthy[0], lost + healthy, alive[0])
        await_service([*spared, stranded, mixed], cluster.nodes)
        lost_topic = mixed.topics[0]
        mixed.close()
        alive[0].api.publish(lost_topic, "before")

        died = kill(*pair)
        wait_until("all seven are ready", 90, lambda: all(node.status()["unavailable_partitions"] == lost and node.is_ready() for node in alive), every=0.25)
        say(f"without {len(lost)} of {partitions} partitions, all seven nodes are ready after {time.monotonic() - died:.1f} s")
        # No retry is needed from now on. The clients of the other nodes keep their connections.
        for it, node in zip([it for it in spared if it.node in pair], alive[:2], strict=True):
            it.move_to(node)
        say(f"all clients that need no lost partition are served after {require_service(spared) - died:.1f} s")

        reason = f"partition {lost[0]} is unavailable"
        for node in alive:
            assert node.is_synced() and node.status()["failures_tolerated"] == 0
            refusal = connack(node, stranded.name)
            assert refusal.code == 0x88 and reason in refusal.reason(), refusal
            client = Client(node.mqtt, key_in(healthy[0], partitions, f"new-{node.name}-"))
            refusal = client.publish(lost_topic, b"refused")
            assert refusal.code >= 0x80 and reason in refusal.reason(), refusal
            client.send(packets.subscribe([lost_topic], qos=1))
            refusal = client.require(packets.SUBACK)
            assert refusal.payload == b"\x80" and reason in refusal.reason(), refusal
            client.publish_fully(stranded.topics[0], f"meanwhile on {node.name}".encode())
            client.disconnect()
        assert f"unavailable partitions: {lost[0]}" in alive[0].ctl("status").stdout
        assert "is unavailable until" in alive[0].ctl("sessions", "list", code=1).stderr
        receivers = alive[0].ctl("receivers", lost_topic, code=1)
        assert "the cluster could not run the query: partition" in receivers.stdout + receivers.stderr
        require_service(spared)

        returned = time.monotonic()
        for node in pair:
            node.start()
        say(f"all clients are served {await_service([*spared, stranded, mixed], alive) - returned:.1f} s after the nodes' start")
        assert stranded.received >= {f"meanwhile on {node.name}".encode() for node in alive}
        assert b"before" in mixed.received and b"refused" not in mixed.received
        await_replicas(cluster.nodes, partitions)


def kill(*nodes: Node) -> float:
    """Kills the nodes at once, and returns the monotonic time of that."""
    died = time.monotonic()
    for node in nodes:
        node.process.kill()
    for node in nodes:
        node.process.wait()
    return died


def connack(node: Node, client_id: str) -> Packet:
    connection = packets.Raw(node.mqtt, packets.connect(client_id, clean=False, properties=packets.session_expiry(3600)))
    try:
        return decode(*connection.take(), 5)
    finally:
        connection.close()
