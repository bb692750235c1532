"""WebSocket clients behind nginx keep their own addresses. nginx and the nodes run the configuration from the manual.

nginx connects from 127.0.0.1. Each client has another address of the loopback network.
"""

import contextlib
import functools
import http.client
import json
import ssl
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import paho.mqtt.client as paho
import pytest

from clients import ANSWER_S
from doors import Door
from kit import manual
from kit.cluster import CALM, Cluster, await_log, free_ports
from kit.ports import is_free
from kit.programs import running
from kit.webhook import serving
from report import wait_until

pytestmark = pytest.mark.default

RATE_PER_ADDRESS = 5
# Far more than the three nodes together admit from one address.
BURST = 100
UPGRADE = {"Connection": "Upgrade", "Upgrade": "websocket", "Sec-WebSocket-Version": "13", "Sec-WebSocket-Key": "dGhlIHNhbXBsZSBub25jZQ==",
           "Sec-WebSocket-Protocol": "mqtt"}
# The rest of nginx.conf. The paths are relative to nginx's prefix.
MAIN = """
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp; uwsgi_temp_path temp; scgi_temp_path temp;
    include mqtt.conf;
}
"""


def authenticate(_: object, body: bytes) -> tuple[int, object]:
    """An HTTP authenticator that accepts a user name only if it is the client's address."""
    request = json.loads(body)
    return 200, {"result": "allow" if request["username"] in (None, request["address"]) else "deny"}


@dataclass
class Site:
    """Three nodes behind nginx."""

    cluster: Cluster
    port: int
    direct_port: int

    @contextlib.contextmanager
    def client(self, name: str, source: str, headers: Mapping[str, str] | None = None, direct: bool = False,
               user: str | None = None) -> Iterator[paho.Client]:
        """A paho client that has received a CONNACK; `direct` bypasses nginx."""
        client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, protocol=paho.MQTTv5, transport="websockets", reconnect_on_failure=False)
        client.ws_set_options("/mqtt", {"Origin": "https://app.example.com", **(headers or {})})
        if not direct:
            client.tls_set(str(self.cluster.home / "ca.pem"))
        if user:
            client.username_pw_set(user, "password")
        connacks = []
        client.on_connect = lambda *_: connacks.append(True)
        client.connect("127.0.0.1", self.direct_port if direct else self.port, bind_address=source)
        client.loop_start()
        try:
            wait_until(f"CONNACK for {name}", ANSWER_S, lambda: connacks)
            yield client
        finally:
            client.disconnect()
            client.loop_stop()

    def statuses(self, sources: Sequence[str], headers: Mapping[str, str] | None = None, path: str = "/mqtt", direct: bool = False) -> list[int]:
        """The HTTP status of an upgrade request from each source. All connect first, so that the requests arrive in one burst."""
        if direct:
            new = functools.partial(http.client.HTTPConnection, port=self.direct_port)
        else:
            new = functools.partial(http.client.HTTPSConnection, port=self.port, context=ssl.create_default_context(cafile=self.cluster.home / "ca.pem"))
        with contextlib.ExitStack() as stack:
            connections = [stack.enter_context(contextlib.closing(new("127.0.0.1", timeout=ANSWER_S, source_address=(it, 0)))) for it in sources]
            for connection in connections:
                connection.connect()
            for connection in connections:
                connection.request("GET", path, headers={**UPGRADE, **(headers or {})})
            return [connection.getresponse().status for connection in connections]

    def logged(self, *texts: str) -> list[str]:
        return await_log(self.cluster.nodes, *texts, seconds=ANSWER_S)


def snippet(language: str, replacements: Mapping[str, object]) -> str:
    """The guide's code block in this language, with the test's addresses and paths."""
    (text,) = manual.blocks("guides/load-balancer.md", language)
    for old, new in replacements.items():
        assert old in text, f"the guide's {language} block does not contain {old}"
        text = text.replace(old, str(new))
    return text


@pytest.fixture(scope="module")
def site(magpie: Path) -> Iterator[Site]:
    cluster = Cluster(magpie, defaults=CALM)
    home = cluster.home
    node_ports = cluster.listen("ws")
    port = free_ports(1)
    (home / "magpie.toml").write_text(snippet("toml", {"10.0.0.5": "127.0.0.1"}))
    replacements = {"listen 443": f"listen 127.0.0.1:{port}", "/etc/nginx/tls": home}
    for node, node_port in zip(cluster.nodes, node_ports, strict=True):
        node.arguments += ["--config", str(home / "magpie.toml"), "--max-connect-rate-per-address", str(RATE_PER_ADDRESS)]
        replacements[f"{node.name}:8083"] = f"127.0.0.1:{node_port}"
    (home / "mqtt.conf").write_text(snippet("nginx", replacements))
    (home / "nginx.conf").write_text(MAIN)
    command = ["/usr/sbin/nginx", "-e", "stderr", "-p", home, "-c", "nginx.conf"]
    with serving(authenticate) as url, cluster.configure({"auth.http_url": url}), running(command, home / "nginx.log") as nginx:
        nginx.wait_until("nginx listens", lambda: not is_free(port))
        yield Site(cluster, port, int(node_ports[0]))


def test_clients_have_their_own_addresses_and_cannot_forge_them(site: Site) -> None:
    forged = {"X-Forwarded-For": "192.0.2.1, 127.0.0.1"}
    with (site.client("a", "127.0.1.1") as subscriber, site.client("b", "127.0.1.2") as publisher, site.client("forger", "127.0.1.3", forged),
          site.client("direct", "127.0.1.4", forged, direct=True)):
        clients = site.cluster.nodes[0].ctl_json("clients", "--all-nodes")["clients"]
        found = {client["id"]: client["remote"].rsplit(":", 1)[0] for client in clients}
        assert found == {"a": "127.0.1.1", "b": "127.0.1.2", "forger": "127.0.1.3", "direct": "127.0.1.4"}, f"ctl clients shows {found}"
        payloads = []
        subscriber.on_message = lambda _client, _data, message: payloads.append(message.payload)
        subscriber.subscribe("proxied", 1)
        publisher.publish("proxied", b"hello", 1, retain=True)
        wait_until("a message passes through nginx", ANSWER_S, lambda: b"hello" in payloads)


def test_a_ban_hits_one_client(site: Site) -> None:
    with site.client("banned", "127.0.2.1") as banned, site.client("neighbour", "127.0.2.2") as neighbour:
        assert banned.is_connected(), "the client is refused before the ban"
        site.cluster.nodes[0].ctl("ban", "add", "address:127.0.2.1")
        wait_until("the ban disconnects the client", ANSWER_S, lambda: banned.socket() is None)
        wait_until("the client cannot return", ANSWER_S, lambda: site.statuses(["127.0.2.1"], {"X-Forwarded-For": "127.0.2.2"}) == [403])
        assert neighbour.socket() is not None, "the ban disconnected another client"
        assert site.statuses(["127.0.2.3"]) == [101], "another client is refused"


def test_the_rate_limit_hits_one_client(site: Site) -> None:
    statuses = set(site.statuses(["127.0.3.1"] * BURST))
    assert statuses == {101, 429}, f"one address gets {statuses}"
    statuses = set(site.statuses([f"127.0.4.{host + 1}" for host in range(BURST)]))
    assert statuses == {101}, f"other addresses get {statuses}"
    failures = [line for line in (site.cluster.home / "nginx.log").read_text().splitlines() if "upstream" in line]
    assert not failures, f"nginx takes a refusal for a failed node: {failures[:1]}"


def test_the_http_authenticator_and_the_audit_log_see_the_address(site: Site) -> None:
    with site.client("known", "127.0.5.1", user="127.0.5.1") as known, site.client("unknown", "127.0.5.2", user="127.0.0.1") as unknown:
        assert known.is_connected() and not unknown.is_connected(), "the authenticator does not see the client's address"
    site.logged("audit", '"unknown"', "remote=127.0.5.2:")


def test_a_refused_origin_subprotocol_path_or_frame_is_logged(site: Site) -> None:
    statuses = site.statuses(["127.0.6.1"] * RATE_PER_ADDRESS, {"Origin": "https://other.example\u202e".encode().decode("latin-1")})
    assert set(statuses) == {403}, f"another origin gets {statuses}"
    lines = site.logged("remote=127.0.6.1:", "websocket.origins", r'"https://other.example\u{202e}"')
    assert len(lines) < len(statuses), "each refusal is logged"
    assert site.statuses(["127.0.6.2"], {"Sec-WebSocket-Protocol": "chat"}) == [400], "another subprotocol is not refused"
    site.logged("remote=127.0.6.2:", "subprotocol")
    assert site.statuses(["127.0.6.3"], path="/ws?token=secret", direct=True) == [404], "another path is not refused"
    lines = site.logged("remote=127.0.6.3:", "websocket.path", '"/ws"')
    assert "secret" not in lines[0], "the query is logged"
    with contextlib.closing(Door(site.direct_port, "ws").open()) as websocket:
        websocket.sendall(b"CONNECT", opcode=1)
        site.logged("remote=127.0.0.1:", "binary frames")
