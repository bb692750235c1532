"""An OpenSSL client resumes its TLS session on another node."""

import socket
import ssl
from functools import partial
from pathlib import Path

from rig import secure

import packets
from nodes import Cluster
from report import check, wait_until


def connect(context: ssl.SSLContext, port: int, session: ssl.SSLSession | None = None) -> tuple[ssl.SSLSession | None, bool]:
    """Returns the session after a CONNACK, and whether it was resumed."""
    with context.wrap_socket(socket.create_connection(("127.0.0.1", port), 20), server_hostname="127.0.0.1", session=session) as client:
        client.sendall(packets.connect("phone", 4))
        check(client.recv(4) == b"\x20\2\0\0", "the CONNECT is refused")
        return client.session, bool(client.session_reused)


def run(magpie: Path, between_nodes: bool, sharing: str, is_shared: bool) -> None:
    cluster = Cluster(magpie)
    ports = secure(cluster, between_nodes)
    for node in cluster.nodes:
        node.environment = {"MAGPIE_TLS_TICKET_SHARING": sharing}
    with cluster:
        clients = []
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            context = ssl.create_default_context(cafile=cluster.home / "ca.pem")
            context.maximum_version = version
            session, _ = connect(context, ports[0])
            check(connect(context, ports[0], session)[1], f"{version.name} is not resumed on the same node")
            clients.append(partial(connect, context, session=session))

        def resumed(port: int) -> list[bool]:
            return [client(port)[1] for client in clients]

        if is_shared:
            wait_until("another node resumes the sessions", 20, lambda: all(resumed(ports[1])))
        cluster.nodes[0].kill()
        cluster.nodes[0].start()
        cluster.wait_ready()
        if is_shared:
            wait_until("the restarted node has fetched its old key", 20, lambda: all(resumed(ports[0])))
        else:
            check(not any(any(resumed(port)) for port in ports), "a key has left its node, or has survived a restart")


CASES = {
    "tickets: shared with TLS between nodes": partial(run, between_nodes=True, sharing="tls", is_shared=True),
    "tickets: not shared in plain text": partial(run, between_nodes=False, sharing="tls", is_shared=False),
    "tickets: shared in plain text on request": partial(run, between_nodes=False, sharing="always", is_shared=True),
}
