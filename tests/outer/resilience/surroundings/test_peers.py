#!/usr/bin/env python3
"""Other nodes that are slow, silent, or back under new addresses.

`surroundings.py` runs the cases. One that needs a name server of its own runs this file once more, inside a namespace.
"""

import contextlib
import http.server
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import name_server
from clients import Paho
from failpoints import PARTITIONS, leader_of, partition_of
from network import Network, run
from nodes import Cluster, Node, free_ports
from report import Failure, check, say, wait_until

# Shorter than the default, and no shorter than it can be.
DOWN_AFTER_S = 7.5
DOWN_AFTER = {"MAGPIE_CLUSTER__DOWN_AFTER": f"{DOWN_AFTER_S}s"}


def new_addresses(magpie):
    """All nodes come back under addresses that others had. One of them is late, and a new node has its former address."""
    with cluster_of(magpie, DOWN_AFTER) as cluster:
        one, two, late = cluster.nodes
        client = Paho(one.mqtt, 5, "keeper")
        client.publish("kept/topic", b"from before", 1, retain=True)
        client.close()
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
        check(one.status()["cluster_id"] == cluster_id, "it is another cluster")
        check(ids < ids_of(one), f"members were {ids}, and are {ids_of(one)}")
        wait_until("all are up", 20, lambda: set(states_of(one).values()) == {"up"})
        client = Paho(late.mqtt, 5, "reader")
        client.subscribe(("kept/#", 1))
        check(client.take(1)[0].payload == b"from before", "the retained message is another one")
        client.close()
        return f"a majority after {formed:.1f} s"


def replaced_program(magpie):
    """A node stands still until it is declared down. When it goes on, the file that it was started from has been replaced."""
    with tempfile.TemporaryDirectory(prefix="magpie-") as home:
        program = Path(home) / "magpie"
        copy(magpie, program)
        with cluster_of(program, DOWN_AFTER) as cluster:
            node, other = cluster.nodes[:2]
            node.signal(signal.SIGSTOP)
            wait_until("it is declared down", 40, lambda: states_of(other)[node.name] == "down")
            program.unlink()
            copy(magpie, program)
            node.signal(signal.SIGCONT)
            wait_until("it begins a new life", 20, lambda: "restarts as a new incarnation" in node.log.read_text())
            again = cluster.wait_ready()
            name = Path(f"/proc/{node.process.pid}/comm").read_text().strip()
            check(name == "magpie", f"the process is called {name}")
            return f"ready {again:.1f} s after it had begun a new life without its file"


def silent_leader(magpie):
    """With the time that the documentation gives for slow disks, a leader that falls silent costs the others' clients nothing."""
    with cluster_of(magpie, {"MAGPIE_CLUSTER__ELECTION_TIMEOUT": "2s"}) as cluster:
        leader = leader_of(cluster, "control")
        clients = [Paho(node.mqtt, 5, f"at-{node.name}") for node in cluster.others(leader)]
        leader.signal(signal.SIGSTOP)
        frozen = time.monotonic()
        new = wait_until("another leader", 40, lambda: any(leads(node, "control") for node in cluster.others(leader)))
        while time.monotonic() - frozen < 11:
            for client in clients:
                check(client.end is None, f"a client of a healthy node was closed after {time.monotonic() - frozen:.1f} s: {client.end}")
            time.sleep(0.1)
        for client in clients:
            check(client.publish("after/it", b"x", 1) in (0, 16), "not acknowledged")
            client.close()
        leader.signal(signal.SIGCONT)
        return f"replaced after {new:.1f} s"


def slow_heartbeats(magpie):
    """Heartbeats that are slower than the other times allow by default: the node starts, and stays ready."""
    with contextlib.ExitStack() as started:
        nodes = []
        for settings in ({"HEARTBEAT": "600ms"}, {"HEARTBEAT": "1s", "ELECTION_TIMEOUT": "3s"}):
            settings = {f"MAGPIE_CLUSTER__{name}": value for name, value in settings.items()}
            nodes += started.enter_context(cluster_of(magpie, settings, count=1)).nodes
        until = time.monotonic() + 5
        while time.monotonic() < until:
            for node in nodes:
                code, why = node.readiness()
                check(code == 200, f"not ready, with {node.environment}: {why.strip()}")
            time.sleep(0.05)


def share_of_a_cut_off_leader(magpie):
    """A member of a share group on a node without a replica, whose leader is cut off from the other replicas, and not from that node."""
    with Network(4) as network, Cluster(magpie, 4, network=network) as cluster:
        reader, partition, leader = find_reader(cluster)
        topic = next(f"jobs/{number}" for number in range(200) if str(partition_of(f"jobs/{number}")) == partition)
        member = Paho(reader.mqtt, 5, "member", host=reader.host)
        member.subscribe((f"$share/group/{topic}", 1))
        publisher = Paho(reader.mqtt, 5, "publisher", host=reader.host)
        publisher.publish(topic, b"before", 1)
        check(member.take(1)[0].payload == b"before", "another message")
        others = [node for node in cluster.nodes if node not in (reader, leader)]
        # The reader keeps its connections with the leader, but gets no new ones. Otherwise it would relay, and the leader would stay.
        rules = "; ".join(f"chain {hook} {{ type filter hook {hook} priority 0; ip {side} {reader.host} tcp flags == syn drop; }}"
                          for hook, side in (("input", "saddr"), ("output", "daddr")))
        run("ip", "netns", "exec", network.namespaces[cluster.nodes.index(leader)], "nft", f"table ip no_relay {{ {rules}; }}")
        network.cut(*((a.host, b.host) for node in others for a, b in ((node, leader), (leader, node))))
        wait_until("another leader", 40, lambda: any(leads(node, partition) for node in others))
        publisher.publish(topic, b"behind the cut", 1)
        began = time.monotonic()
        check(member.take(1, 20)[0].payload == b"behind the cut", "another message")
        took = time.monotonic() - began
        network.check_cut()
        member.close()
        publisher.close()
        return f"dealt after {took:.1f} s"


def dead_name_server(magpie):
    """Runs [`names`] where the first name server says nothing."""
    namespace = f"mqnames{os.getpid()}"
    settings = Path("/etc/netns") / namespace
    run("ip", "netns", "add", namespace)
    try:
        run("ip", "-n", namespace, "link", "set", "lo", "up")
        settings.mkdir(parents=True)
        (settings / "resolv.conf").write_text(name_server.RESOLV_CONF)
        inside = ["ip", "netns", "exec", namespace, sys.executable, "-B"]
        with subprocess.Popen([*inside, name_server.__file__], stdout=subprocess.PIPE, text=True) as server:
            try:
                check(server.stdout.readline() == "ready\n", "the name server does not start")
                done = subprocess.run([*inside, __file__, str(magpie)], capture_output=True, text=True, timeout=120, check=False)
            finally:
                server.kill()
        check(done.returncode == 0, done.stdout.strip() + done.stderr.strip())
        return done.stdout.strip().splitlines()[-1]
    finally:
        subprocess.run(["ip", "netns", "del", namespace], check=False)
        shutil.rmtree(settings, ignore_errors=True)


def names(magpie):
    """A cluster forms, and a web service lets clients in, although each question for a name takes five seconds."""
    port = free_ports(1)
    service = http.server.ThreadingHTTPServer(("127.0.0.1", port), Login)
    threading.Thread(target=service.serve_forever, daemon=True).start()
    settings = {"MAGPIE_AUTH__HTTP_URL": f"http://login.test:{port}/", "MAGPIE_AUTH__HTTP_CACHE": "0s"}
    cluster = Cluster(magpie)
    for node in cluster.nodes:
        node.environment = settings
        set_addresses(node, [other.cluster for other in cluster.nodes], lambda port: f"node.test:{port}")
    began = time.monotonic()
    with cluster:
        formed = time.monotonic() - began
        for number in range(5):
            client = Paho(cluster.nodes[0].mqtt, 5, f"client{number}", user=("anna", "secret"))
            client.close()
        return f"ready after {formed:.1f} s, then five logins in {time.monotonic() - began - formed:.1f} s"


class Login(http.server.BaseHTTPRequestHandler):
    """Lets everybody in, and closes the connection, so that each client needs another one."""

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        answer = json.dumps({"result": "allow"}).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        """Nobody reads it."""


@contextlib.contextmanager
def cluster_of(magpie, settings, count=3):
    cluster = Cluster(magpie, count)
    for node in cluster.nodes:
        node.environment = settings
    with cluster:
        yield cluster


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


def hosts(node):
    """The groups that have a replica on a node, and whether it leads them."""
    return {group["group"]: group["leading"] for group in node.status()["groups"]}


def leads(node, group):
    return hosts(node).get(group, False)


def find_reader(cluster):
    """A node, a partition that has no replica there, and the partition's leader."""
    for _ in range(200):
        for reader in cluster.nodes:
            for partition in map(str, range(PARTITIONS)):
                if partition not in hosts(reader):
                    return reader, partition, leader_of(cluster, partition)
        time.sleep(0.05)
    raise Failure("every node has a replica of everything")


def copy(program, to):
    """Without copying its bytes, where the file system allows that."""
    try:
        os.link(program, to)
    except OSError:
        shutil.copy(program, to)


# By name: each takes the binary, and raises when something does not hold.
CASES = {
    "all nodes come back under new addresses": new_addresses,
    "a node whose program was replaced while it was cut off": replaced_program,
    "a silent leader where disks are slow": silent_leader,
    "slow heartbeats": slow_heartbeats,
    "a name server that is dead": dead_name_server,
    "a share group whose leader is cut off": share_of_a_cut_off_leader,
}

if __name__ == "__main__":
    say(names(Path(sys.argv[1])))
