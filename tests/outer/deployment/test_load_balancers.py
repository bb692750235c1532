"""Every HAProxy configuration that we ship closes the connections to a vanished machine, also after a reload, and no others.

It needs root, `ip`, `nft`, OpenSSL and HAProxy.
"""

import contextlib
import re
import select
import signal
import socket
from pathlib import Path

import pytest

import packets
from doors import Door, make_certificate
from kit import certificates, manual
from kit.cluster import CALM, Cluster, free_ports
from kit.haproxy import VANISHED_NODES, Balancer, reloadable
from kit.mqtt.blocking import Client
from kit.programs import Program, run
from network import Network
from report import wait_until

pytestmark = [pytest.mark.interfaces, pytest.mark.long]

LISTENERS = {
    "proxy_protocol": True, "mqtts_listen": "0.0.0.0:8884", "https_listen": "0.0.0.0:9443", "auth.certificate_name": "cn",
    "listeners.guide.listen": "0.0.0.0:8883", "listeners.guide.transport": "tls",
    "listeners.old.listen": "0.0.0.0:1884", "listeners.old.proxy_protocol": True,
}


def start(cluster: Cluster, stack: contextlib.ExitStack, directory: Path, text: str) -> tuple[Door, Program]:
    """Only the addresses, the paths and the user differ from the configuration `text`."""
    port = free_ports(2)
    text = text.replace("bind :8883", f"bind 127.0.0.1:{port}").replace("bind :9444", f"bind 127.0.0.1:{port + 1}")
    text = text.replace("/etc/haproxy/vanished-nodes.lua", str(VANISHED_NODES)).replace("/etc/haproxy", str(cluster.home))
    for node in cluster.nodes:
        text = text.replace(f" {node.name}:", f" {node.host}:")
    file = directory / f"haproxy-{port}.cfg"
    file.write_text(re.sub(r"    (user|group|log /dev/log) .*\n", "", text))
    return Door(port, "tls", cluster.home / "ca.pem"), stack.enter_context(reloadable(file, port))


def is_closed(client: Client) -> bool:
    """The clients have no subscription and no Keep Alive, so only the end of the connection makes them readable."""
    return bool(select.select([client.socket], [], [], 0)[0])


def test_only_the_clients_of_a_vanished_node_are_disconnected(magpie: Path) -> None:
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(Network(3))
        cluster = Cluster(magpie, 3, CALM, LISTENERS | {"partitions": 1, "session.publish_rate": 1}, network=network)
        home, (*others, victim) = cluster.home, cluster.nodes
        make_certificate(home)
        cluster.configure({"tls_cert": home / "server.pem", "tls_key": home / "server.key", "listeners.old.proxy_certificates_from": f"{network.net}.254"})
        stack.enter_context(cluster)
        stack.callback(victim.kill)
        run([magpie, "init", "--nodes", "node1,node2,node3", "--public-name", "mqtt", "--proxy-protocol", "--to", home / "generated"])
        run(["sh", "-ec", "cat server.pem server.key >server-with-key.pem; cp ca.pem devices-ca.pem; touch revoked.list"], cwd=home)
        generated, reloaded = start(cluster, stack, home / "generated/haproxy", (home / "generated/haproxy/haproxy.cfg").read_text())
        guide, _ = start(cluster, stack, home, manual.blocks("guides/load-balancer.md", "text", "HAProxy")[0])
        old, _ = start(cluster, stack, home, manual.blocks("guides/tls.md", "text", "Accept old devices through HAProxy")[0])
        doors = {"generated": generated, "guide": guide, "old": certificates.issue(home, "meter").at(old), "compose": Balancer(cluster, stack).port}

        clients: dict[str, Client] = {}

        def client_ids(*nodes) -> set[str]:
            return {client["id"] for node in nodes for client in node.api.get("/clients")["clients"]}

        def connect_to_each_node(recipe: str) -> bool:
            name = f"{recipe}-{len(clients)}"
            clients[name] = stack.enter_context(contextlib.closing(Client(doors[recipe], name, keep_alive_s=0)))
            return all(any(it.startswith(recipe) for it in client_ids(node)) for node in cluster.nodes)

        for recipe in doors:
            wait_until(f"each node has a client through {recipe}", 120, lambda recipe=recipe: connect_to_each_node(recipe))
        lost = client_ids(victim)

        # The node stops reading from these clients, so HAProxy's data waits in vain.
        flood = packets.publish("flood", bytes(1000)) * 100
        for name in client_ids(others[0]):
            clients[name].socket.settimeout(1)
            with contextlib.suppress(socket.timeout):
                while True:
                    clients[name].socket.sendall(flood)
        reloaded.process.send_signal(signal.SIGUSR2)
        reloaded.await_output("stopped", 60)

        with network.dropping(f"ip daddr {victim.host}", f"ip saddr {victim.host}"):
            # TCP sends no keepalive probes while data is unacknowledged.
            for name in lost:
                clients[name].send(packets.publish("a", b"unacknowledged"))
            with contextlib.suppress(Exception):
                wait_until("the clients are disconnected", 90, lambda: all(is_closed(clients[name]) for name in lost))
            assert {name for name, client in clients.items() if is_closed(client)} == lost
