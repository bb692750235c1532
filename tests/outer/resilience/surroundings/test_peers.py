"""Other nodes that are slow, silent, or back under new addresses."""

import contextlib
import os
import shutil
import signal
import time
from pathlib import Path

import pytest

import packets
from kit import programs
from kit.cluster import DEFAULT_PARTITIONS, Cluster, Node, free_ports, partition_of
from kit.logins import Service
from kit.mqtt.blocking import Client
from network import Network
from report import Failure, wait_until
from resilience.surroundings import name_server

pytestmark = pytest.mark.release

# Shorter than the default, and no shorter than it can be.
DOWN_AFTER = {"cluster.down_after": "7.5s"}


def test_all_nodes_come_back_under_new_addresses(magpie):
    """Nodes get addresses that others had. One node is late, and a new node has its former address."""
    with Cluster(magpie, settings=DOWN_AFTER) as cluster:
        one, two, late = cluster.nodes
        client = Client(one.mqtt, "keeper")
        client.send(packets.publish("kept/topic", b"from before", 1, retain=True))
        client.receive(packets.PUBACK, 20)
        client.disconnect()
        cluster_id, ids = one.status()["cluster_id"], ids_of(one)
        late.kill()
        wait_until("the late node is declared down", 40, lambda: states_of(one)[late.name] == "down")
        one.kill()
        two.kill()

        ports = free_ports(4)
        newcomer = Node("newcomer", magpie, cluster.home, ports, ports + 1, late.cluster, "", ())
        one.cluster, two.cluster, late.cluster = two.cluster, ports + 2, ports + 3
        cluster.nodes.append(newcomer)
        for node in cluster.nodes:
            # So long, a member's former address is not given away.
            node.environment = {"MAGPIE_CLUSTER__DOWN_AFTER": "60s"}
            set_addresses(node, [one.cluster, two.cluster, late.cluster])
        for node in (one, two, newcomer):
            node.start()
        formed = wait_until("a majority has found itself", 40, lambda: one.readiness()[0] == two.readiness()[0] == 200)
        # So long, the newcomer asks to be taken in.
        time.sleep(1.5)
        late.start()
        cluster.wait_ready()
        assert one.status()["cluster_id"] == cluster_id, "it is another cluster"
        assert ids < ids_of(one), f"members were {ids}, and are {ids_of(one)}"
        wait_until("all are up", 20, lambda: set(states_of(one).values()) == {"up"})
        client = Client(late.mqtt, "reader")
        client.subscribe("kept/#", qos=1)
        assert client.receive(packets.PUBLISH, 20).payload == b"from before"
        print(f"a majority after {formed:.1f} s")


def test_a_node_restarts_although_its_program_was_replaced(magpie, tmp_path):
    """A node is frozen until it is declared down. When it resumes, the file that it was started from has been replaced."""
    program = tmp_path / "magpie"
    copy(magpie, program)
    with Cluster(program, settings=DOWN_AFTER) as cluster:
        node, other = cluster.nodes[:2]
        node.signal(signal.SIGSTOP)
        wait_until("it is declared down", 40, lambda: states_of(other)[node.name] == "down")
        program.unlink()
        copy(magpie, program)
        node.signal(signal.SIGCONT)
        node.await_log("restarts as a new incarnation", seconds=20)
        again = cluster.wait_ready()
        name = Path(f"/proc/{node.process.pid}/comm").read_text().strip()
        assert name == "magpie", f"the process is called {name}"
        print(f"ready {again:.1f} s after it had begun a new life without its file")
    # pytest keeps `tmp_path`, and the copy may be large.
    program.unlink()


def test_a_silent_leader_closes_no_client_of_the_other_nodes(magpie):
    """The election timeout is the one that the manual gives for slow disks."""
    with Cluster(magpie, settings={"cluster.election_timeout": "2s"}) as cluster:
        leader = cluster.leader_of("control")
        clients = [Client(node.mqtt, f"at-{node.name}") for node in cluster.others(leader)]
        leader.signal(signal.SIGSTOP)
        frozen = time.monotonic()
        new = wait_until("another leader", 40, lambda: any("control" in node.leads() for node in cluster.others(leader)))
        time.sleep(max(frozen + 11 - time.monotonic(), 0))
        # A client does not reconnect, so this fails if its connection was closed meanwhile.
        for client in clients:
            assert client.publish("after/it", b"x").code in (0, 16)
            client.disconnect()
        leader.signal(signal.SIGCONT)
        print(f"replaced after {new:.1f} s")


def test_a_node_with_slow_heartbeats_stays_ready(magpie):
    """The heartbeats are slower than the defaults of the other timeouts allow."""
    with contextlib.ExitStack() as started:
        nodes = []
        for settings in ({"cluster.heartbeat": "600ms"}, {"cluster.heartbeat": "1s", "cluster.election_timeout": "3s"}):
            nodes += started.enter_context(Cluster(magpie, 1, settings=settings)).nodes
        until = time.monotonic() + 5
        while time.monotonic() < until:
            for node in nodes:
                code, why = node.readiness()
                assert code == 200, f"not ready, with {node.defaults}: {why.strip()}"
            time.sleep(0.05)


def test_a_share_group_follows_the_successor_of_a_partitioned_leader(magpie, own_network):
    """A member of a share group on a node without a replica, whose leader is cut off from the other replicas, and not from that node."""
    with Network(4) as network, Cluster(magpie, 4, network=network) as cluster:
        reader, partition, leader = find_reader(cluster)
        topic = next(f"jobs/{number}" for number in range(200) if str(partition_of(f"jobs/{number}")) == partition)
        member = Client(reader.mqtt, "member", host=reader.host)
        member.subscribe(f"$share/group/{topic}", qos=1)
        publisher = Client(reader.mqtt, "publisher", host=reader.host)
        publisher.publish(topic, b"before")
        message = member.receive(packets.PUBLISH, 20)
        assert message.payload == b"before"
        member.send(packets.acknowledge(packets.PUBACK, message.packet_id))
        others = [node for node in cluster.nodes if node not in (reader, leader)]
        # The reader keeps its connections with the leader, but gets no new ones. Otherwise it would relay, and the leader would stay.
        rules = "; ".join(f"chain {hook} {{ type filter hook {hook} priority 0; ip {side} {reader.host} tcp flags == syn drop; }}"
                          for hook, side in (("input", "saddr"), ("output", "daddr")))
        programs.run(["ip", "netns", "exec", network.namespaces[cluster.nodes.index(leader)], "nft", f"table ip no_relay {{ {rules}; }}"])
        network.cut(*((a.host, b.host) for node in others for a, b in ((node, leader), (leader, node))))
        wait_until("another leader", 40, lambda: any(partition in node.leads() for node in others))
        publisher.publish(topic, b"behind the cut")
        began = time.monotonic()
        assert member.receive(packets.PUBLISH, 20).payload == b"behind the cut"
        took = time.monotonic() - began
        network.check_cut()
        print(f"dispatched after {took:.1f} s")


def test_a_cluster_forms_and_authenticates_although_the_first_dns_server_is_dead(magpie, own_network):
    """Each query takes five seconds. The authenticator answers once on each connection, so each login needs a new one."""
    with name_server.running(), Service({"result": "allow"}) as service:
        cluster = Cluster(magpie, settings={"auth.http_url": service.url.replace("127.0.0.1", "login.test"), "auth.http_cache": "0s"})
        resolv_conf = cluster.home / "resolv.conf"
        resolv_conf.write_text(name_server.RESOLV_CONF)
        for node in cluster.nodes:
            node.arguments[:0] = ["unshare", "--mount", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"', str(resolv_conf)]
            set_addresses(node, [other.cluster for other in cluster.nodes], lambda port: f"node.test:{port}")
        began = time.monotonic()
        with cluster:
            formed = time.monotonic() - began
            for number in range(5):
                Client(cluster.nodes[0].mqtt, f"client{number}", username="anna", password="secret").disconnect()
            assert len(service.heads) >= 5
            print(f"ready after {formed:.1f} s, then five logins in {time.monotonic() - began - formed:.1f} s")


def set_addresses(node, ports, name=lambda port: f"127.0.0.1:{port}"):
    """Where the node listens for others, under which name it is known, and its seeds; before a start."""
    arguments = node.arguments
    arguments[arguments.index("--cluster-listen") + 1] = f"127.0.0.1:{node.cluster}"
    arguments[arguments.index("--seeds") + 1] = ",".join(map(name, ports))
    arguments += ["--cluster-advertise", name(node.cluster)]


def states_of(node):
    """Of all members, as the node knows them: up or down, by name."""
    return {member["name"]: member["state"] for member in node.status()["members"]}


def ids_of(node):
    return {member["id"] for member in node.status()["members"]}


def find_reader(cluster):
    """A node, a partition that has no replica there, and the partition's leader."""
    for _ in range(200):
        for reader in cluster.nodes:
            for partition in map(str, range(DEFAULT_PARTITIONS)):
                if partition not in reader.replicas():
                    return reader, partition, cluster.leader_of(partition)
        time.sleep(0.05)
    raise Failure("every node has a replica of everything")


def copy(program, to):
    """Without copying its bytes, where the file system allows that."""
    try:
        os.link(program, to)
    except OSError:
        shutil.copy(program, to)
