"""What the log, `check-config` and `ctl` say about common mistakes with listeners and certificates. It needs OpenSSL."""

import contextlib
import socket
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

import packets
from doors import Door
from kit.cluster import CALM, Cluster, Node, free_ports
from kit.mqtt.blocking import Client
from kit.programs import run
from report import wait_until

pytestmark = pytest.mark.default

CERTIFICATES = """
ec="-newkey ec -pkeyopt ec_paramgen_curve:P-256"
ca() { openssl req -x509 $ec -nodes -subj /CN=$2 -keyout $1.key -out $1.pem; }
issue() { openssl req -x509 $4 -nodes -subj $2 -keyout $1.key -out $1.pem -CA $3.pem -CAkey $3.key -addext basicConstraints=CA:FALSE; }
ca ca ca; ca other other; ca namesake ca
issue server /CN=server ca "$ec"
issue meter /CN=meter ca "$ec"
issue nameless /O=nameless ca "$ec"
issue short /CN=short ca "-newkey rsa:1024"
issue foreign /CN=foreign namesake "$ec"
openssl x509 -in ca.pem -outform DER -out ca.der
cp ca.pem trusted.pem
"""
CONNECT = b"\x10\x0d\x00\x04MQTT\x04\x02\x00\x00\x00\x01a"
HELLO = b"\x16\x03\x01\x00\x04\x01\x00\x00\x00"
REQUEST = b"GET /mqtt HTTP/1.1\r\nHost: localhost\r\n\r\n"
PROXY_1 = b"PROXY TCP4 127.0.0.1 127.0.0.1 1 2\r\n"
PROXY_2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x00\x0c" + 2 * b"\x7f\0\0\1" + b"\0\1\0\2"


@dataclass(frozen=True)
class Site:
    node: Node
    home: Path
    ports: dict[str, int]

    def device(self, name: str, alpn: str = "mqtt", version: ssl.TLSVersion = ssl.TLSVersion.TLSv1_3) -> Client:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.maximum_version = version
        context.set_ciphers("DEFAULT:@SECLEVEL=0")
        context.set_alpn_protocols([alpn])
        context.load_verify_locations(self.home / "ca.pem")
        context.load_cert_chain(self.home / f"{name}.pem", self.home / f"{name}.key")

        class Presenting(Door):
            def open(self, seconds: float = 10) -> ssl.SSLSocket:
                return context.wrap_socket(socket.create_connection(("127.0.0.1", int(self)), seconds))

        return Client(Presenting(self.ports["devices"], "tls"), name)

    def send(self, listener: str, data: bytes) -> None:
        """Sends the first bytes of a connection, which stays open until they are answered or ignored."""
        with socket.create_connection(("127.0.0.1", self.ports[listener]), 1) as connection, contextlib.suppress(OSError):
            connection.sendall(data)
            connection.recv(1024)

    def lines(self, listener: str, cause: str) -> list[str]:
        return self.node.await_log(cause, f'listener="{listener}"', seconds=20)


@pytest.fixture(scope="module")
def site(magpie: Path) -> Iterator[Site]:
    cluster = Cluster(magpie, 1, CALM, {"partitions": 1, "auth.certificate_name": "cn"})
    (node,), home = cluster.nodes, cluster.home
    run(["sh", "-ec", CERTIFICATES], cwd=home)
    listeners = {
        "devices": {"transport": "tls", "tls_cert": home / "server.pem", "tls_key": home / "server.key", "tls_client_ca": home / "trusted.pem"},
        "plain": {},
        "web": {"transport": "ws"},
        "balancer": {"proxy_protocol": True, "proxy_certificates_from": "127.0.0.1"},
    }
    ports = {name: free_ports(1) for name in listeners}
    for name, settings in listeners.items():
        common = {"listen": f"127.0.0.1:{ports[name]}", "allow_anonymous": False}
        cluster.configure({f"listeners.{name}.{key}": value for key, value in (settings | common).items()})
    with cluster:
        yield Site(node, home, ports)


@pytest.mark.parametrize(
    ("listener", "data", "cause"),
    [
        ("plain", PROXY_2 + CONNECT, "has no proxy_protocol"),
        ("devices", PROXY_1 + HELLO, "has no proxy_protocol"),
        ("plain", HELLO, "the client uses TLS"),
        ("web", HELLO, "the client uses TLS"),
        ("devices", CONNECT, "the listener uses TLS"),
        ("plain", REQUEST, "the client uses HTTP or WebSocket"),
        ("web", CONNECT, "the listener uses WebSocket"),
        ("balancer", CONNECT, "the PROXY header is missing"),
        ("balancer", PROXY_2 + CONNECT, "send-proxy-v2-ssl-cn"),
    ],
    ids=range(9),
)
def test_the_log_names_a_wrong_protocol(site: Site, listener: str, data: bytes, cause: str) -> None:
    site.send(listener, data)
    site.lines(listener, cause)


def test_the_log_names_a_fault_of_a_handshake_and_is_throttled(site: Site) -> None:
    for name, options, cause in (
        ("meter", {"alpn": "x-amzn-mqtt-ca"}, 'detail="accepted: mqtt"'),
        ("nameless", {}, "has no name of the kind that auth.certificate_name selects"),
        ("short", {"version": ssl.TLSVersion.TLSv1_2}, "the client certificate has an RSA key below 2048 bits"),
        ("foreign", {}, "another CA with the same name"),
    ):
        for _ in range(10):
            with pytest.raises((packets.Closed, OSError)):
                site.device(name, **options)
        assert len(site.lines("devices", cause)) < 10


def test_every_ca_of_a_bundle_is_trusted(site: Site) -> None:
    other, ca = (site.home / "other.pem").read_bytes(), (site.home / "ca.pem").read_bytes()
    for bundle in (other + b"\xef\xbb\xbf" + ca, other.rstrip() + ca):
        (site.home / "trusted.pem").write_bytes(bundle)
        site.node.ctl("reload")
        site.device("meter").close()
    assert "openssl x509 -inform DER" in site.node.ctl("ban", "add", "--certificate", site.home / "ca.der", code=1).stderr


LISTENER = 'tls_cert = "server.pem"\ntls_key = "server.key"\n[listeners.a]\nlisten = "127.0.0.1:1"\ntransport = "wss"\n'


@pytest.mark.parametrize(
    ("text", "is_refused", "expected"),
    [
        (LISTENER + 'tls_alpn = ["mqtt"]', True, 'must have "http/1.1"'),
        (LISTENER + 'tls_alpn = ["h2", "http/1.1"]', True, 'not "h2"'),
        (LISTENER + 'tls_alpn = ["mqtt", "http/1.1"]', False, ""),
        (LISTENER + "tls_alpn = []", False, ""),
        (LISTENER + 'tls_client_ca = "ca.der"', True, "openssl x509 -inform DER"),
        (LISTENER + '[listeners.b]\nlisten = "[::]:1"', True, "is also listeners.a.listen"),
        ('mqtt_listen = "127.0.0.1:1"\nws_listen = "[::]:1"', False, "is also mqtt_listen"),
        ('tls_alpn = ["mqtt,x-amzn-mqtt-ca"]', True, "quote each name separately"),
        ("auth.certificate_client_id = true", False, "set auth.certificate_name"),
    ],
    ids=range(9),
)
def test_check_config_finds_listeners_that_cannot_work(site: Site, text: str, is_refused: bool, expected: str) -> None:
    (site.home / "checked.toml").write_text(text)
    checked = run([site.node.magpie, "check-config", "--config", "checked.toml"], code=None, cwd=site.home)
    assert bool(checked.returncode) == is_refused and expected in checked.stderr, checked.stderr


def test_dev_refuses_ports_that_two_nodes_would_share(magpie: Path, tmp_path: Path) -> None:
    first = free_ports(13)
    listeners = {f"MAGPIE_LISTENERS__{name}__LISTEN": f"127.0.0.1:{first + offset}" for name, offset in (("A", 9), ("B", 10))}
    ports = ("--mqtt-port", first, "--http-port", first + 3, "--cluster-port", first + 6)
    refused = run([magpie, "dev", "--data-dir", tmp_path / "data", *ports], 30, code=1, variables=listeners)
    assert f"would both listen on 127.0.0.1:{first + 10}" in refused.stderr and "at least 3 apart" in refused.stderr


def test_ctl_explains_users_without_a_password(site: Site) -> None:
    node = site.node
    assert "--no-password" in node.ctl("user", "limits", "pump", "--publish-rate", 5, code=1).stderr
    (site.home / "users.toml").write_text("[users.pump.limits]\npublish_rate = 5\n")
    assert "no_password = true" in node.ctl("apply", site.home / "users.toml", code=1).stderr
    node.ctl("user", "add", "pump", "--no-password")
    node.ctl("user", "limits", "pump", "--publish-rate", 5)
    assert "no longer publish_rate=5" in node.ctl("user", "passwd", "pump", stdin="the first password").stderr
    assert "no longer" not in node.ctl("user", "passwd", "pump", stdin="the second password").stderr


def test_ctl_says_how_to_record_connections(site: Site) -> None:
    def advice() -> str:
        return site.node.ctl("clients", "show", "gone", code=1).stderr

    for command in advice().split("`magpie ctl ")[1:]:
        assert "connection_events" in advice()
        site.node.ctl(*command.split("`")[0].replace("'", "").split())
    wait_until("connections are recorded", 20, lambda: site.node.api.get("/clients/gone/connections")["recorded"])
    assert "connection_events" not in advice()
