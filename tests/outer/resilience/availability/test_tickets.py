"""An OpenSSL client resumes its TLS session on another node."""

import socket
import ssl
from functools import partial

import pytest

import packets
from kit.cluster import Cluster
from report import wait_until
from resilience.availability.certificates import secure

pytestmark = pytest.mark.release


def connect(context: ssl.SSLContext, port: int, session: ssl.SSLSession | None = None) -> tuple[ssl.SSLSession | None, bool]:
    """Returns the session after a CONNACK, and whether it was resumed."""
    with context.wrap_socket(socket.create_connection(("127.0.0.1", port), 20), server_hostname="127.0.0.1", session=session) as client:
        client.sendall(packets.connect("phone", 4))
        assert client.recv(4) == b"\x20\2\0\0", "the CONNECT is refused"
        return client.session, bool(client.session_reused)


@pytest.mark.parametrize(("between_nodes", "sharing", "is_shared"), [
    pytest.param(True, "tls", True, id="shared_with_tls_between_nodes"),
    pytest.param(False, "tls", False, id="not_shared_in_plain_text"),
    pytest.param(False, "always", True, id="shared_in_plain_text_on_request"),
])
def test_ticket_keys_are_shared_as_configured(magpie, between_nodes, sharing, is_shared):
    cluster = Cluster(magpie, settings={"tls_ticket_sharing": sharing})
    ports = secure(cluster, between_nodes)
    with cluster:
        clients = []
        for version in (ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3):
            context = ssl.create_default_context(cafile=cluster.home / "ca.pem")
            context.maximum_version = version
            session, _ = connect(context, ports[0])
            assert connect(context, ports[0], session)[1], f"{version.name} is not resumed on the same node"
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
            assert not any(any(resumed(port)) for port in ports), "a key has left its node, or has survived a restart"
