"""Named listeners as an operator has them: the guide's settings, revocation lists from OpenSSL, and certificate names from HAProxy."""

import contextlib
import socket
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

import packets
from doors import Door
from kit import manual
from kit.cluster import CALM, Cluster, Node, free_ports
from kit.mqtt.blocking import Client
from kit.ports import can_connect
from kit.programs import run, running
from report import wait_until

pytestmark = [pytest.mark.default, pytest.mark.story]

GUIDE = "guides/tls.md"
DEVICES_GUIDE = "guides/device-certificates.md"
PASSWORD = "a password of the test"
NOT_AUTHORIZED = 0x87
# HAProxy passes every client on, also one whose certificate it could not verify. 127.0.0.2 is not a trusted proxy.
HAPROXY = """
defaults
    mode tcp
    timeout connect 10s
    timeout client 1m
    timeout server 1m
listen trusted
    bind 127.0.0.1:{trusted} ssl crt both.pem ca-file own-ca.pem verify optional ca-ignore-err all crt-ignore-err all
    server node 127.0.0.1:{node} send-proxy-v2-ssl-cn
listen untrusted
    bind 127.0.0.1:{untrusted} ssl crt both.pem ca-file own-ca.pem verify required
    server node 127.0.0.1:{node} send-proxy-v2-ssl-cn source 127.0.0.2
"""


class DeviceDoor(Door):
    """A port with TLS, at which the client presents a certificate."""

    context: ssl.SSLContext
    session: ssl.SSLSession | None = None

    def open(self, seconds: float = 10) -> ssl.SSLSocket:
        opened = socket.create_connection(("127.0.0.1", int(self)), seconds)
        return self.context.wrap_socket(opened, server_hostname="localhost", session=self.session)


@dataclass(frozen=True)
class Site:
    node: Node
    home: Path
    ports: dict[str, int]

    def shell(self, commands: str) -> None:
        run(["sh", "-ec", commands], cwd=self.home)

    def door(self, port: int, certificate: str | None) -> DeviceDoor:
        door = DeviceDoor(port, "tls")
        door.context = ssl.create_default_context(cafile=self.home / "own-ca.pem")
        if certificate:
            door.context.load_cert_chain(self.home / f"{certificate}.pem", self.home / f"{certificate}.key")
        return door

    def device(self, name: str) -> Client:
        return Client(self.door(self.ports["devices"], name), name)


@pytest.fixture(scope="module")
def site(magpie: Path) -> Iterator[Site]:
    cluster = Cluster(magpie, 1, CALM, {"partitions": 1})
    (node,), home = cluster.nodes, cluster.home
    site = Site(node, home, {name: free_ports(1) for name in ("devices", "browsers", "balancer", "own")})
    create = manual.blocks(GUIDE, "sh", "Create a CA and certificates")[0].replace("DNS:localhost", "DNS:localhost,IP:127.0.0.1")
    site.shell(f"{create}\nissue meter-18 clientAuth DNS:meter-18\nissue meter-19 clientAuth DNS:meter-19")
    site.shell(f"{create.replace('-days 90', '-days 3').split('issue node1')[0]}\nissue short serverAuth DNS:localhost")
    site.shell(manual.blocks(DEVICES_GUIDE, "sh", "Revoke certificates")[0])
    (listeners,) = manual.blocks(GUIDE, "toml", "Give each listener its own policy")
    for port, name in ((8885, "devices"), (8085, "browsers")):
        listeners = listeners.replace(f"0.0.0.0:{port}", f"127.0.0.1:{site.ports[name]}")
    (home / "magpie.toml").write_text(f"""
tls_cert = "/etc/magpie/node1.pem"
tls_key = "/etc/magpie/node1.key"
auth.certificate_name = "cn"
{listeners}
""".replace("/etc/magpie", str(home)))
    # A new node accepts a listener's files in its data directory, although it refuses unknown ones.
    node.directory.mkdir(parents=True, exist_ok=True)
    (node.directory / "short.key").symlink_to(home / "short.key")
    cluster.configure({
        "config": home / "magpie.toml",
        "listeners.devices.tls_client_crl": home / "revoked.pem",
        "listeners.balancer.listen": f"127.0.0.1:{site.ports['balancer']}",
        "listeners.balancer.auth": "certificate",
        "listeners.balancer.proxy_protocol": True,
        "listeners.balancer.proxy_certificates_from": "127.0.0.1",
        "listeners.own.listen": f"127.0.0.1:{site.ports['own']}",
        "listeners.own.transport": "tls",
        "listeners.own.tls_cert": home / "short.pem",
        "listeners.own.tls_key": node.directory / "short.key",
    })
    with cluster:
        node.ctl("user", "add", "anna", stdin=PASSWORD)
        yield site


def test_devices_and_browsers_use_their_own_listeners(site: Site) -> None:
    browsers = Door(site.ports["browsers"], "wss", site.home / "own-ca.pem")
    Client(browsers, "browser", username="anna", password=PASSWORD).close()
    with pytest.raises(packets.Closed):
        Client(site.door(site.ports["devices"], None), "anna", username="anna", password=PASSWORD)
    with contextlib.closing(site.device("meter-17")), contextlib.closing(Client(site.node.mqtt, "anna", username="anna", password=PASSWORD)):
        clients = site.node.ctl_json("clients")["clients"]
        assert {("anna", "mqtt"), ("meter-17", "devices")} <= {(client["user"], client["listener"]) for client in clients}
        assert " devices " in site.node.ctl("clients").stdout
        wait_until("the refused client is gone", 30, lambda: site.node.api.metric("magpie_listener_connections", listener="devices") == 1)
    assert site.node.api.metric("magpie_listener_refusals_total", listener="devices") == 1
    assert site.node.api.metric("magpie_listener_connects_total", listener="browsers") == 1
    assert site.node.status()["websocket_tls"]["address"].endswith(f":{site.ports['browsers']}")


def test_a_changed_list_closes_the_revoked_connection_without_a_command(site: Site) -> None:
    stolen, other = site.device("meter-17"), site.device("meter-18")
    site.shell(manual.blocks(DEVICES_GUIDE, "sh", "Revoke certificates")[1])
    assert "Version 1" in run(["openssl", "crl", "-in", site.home / "revoked.pem", "-noout", "-text"]).stdout
    assert stolen.receive(packets.DISCONNECT, 120).code == NOT_AUTHORIZED
    with pytest.raises(packets.Closed):
        site.device("meter-17")
    other.publish("a", b"still here")
    other.close()
    wait_until("the cause is counted", 30, lambda: site.node.api.metric("magpie_connections_closed_total", cause="certificate_revoked") == 1)
    site.node.await_log("the client certificate is revoked")
    site.node.await_log('certificate="CN=meter-17, serial ')


def test_an_outdated_list_in_der_applies_and_raises_an_alarm(site: Site) -> None:
    outdated = ("revocation_list_outdated", "devices")
    assert outdated not in site.node.alarms()
    site.shell("""
        openssl ca -config own-ca.cnf -revoke meter-18.pem
        openssl ca -config own-ca.cnf -gencrl -crl_lastupdate 20200101000000Z -crl_nextupdate 20200201000000Z | openssl crl -outform DER -out revoked.pem
    """)
    reloaded = site.node.ctl("reload")
    assert "is outdated" in reloaded.stdout + reloaded.stderr
    assert outdated in site.node.alarms()
    with pytest.raises(packets.Closed):
        site.device("meter-18")
    site.device("meter-19").close()
    site.shell("openssl ca -config own-ca.cnf -gencrl -out revoked.pem")
    site.node.ctl("reload")
    assert outdated not in site.node.alarms()
    site.shell("sed -i /meter-18/d own-ca.index && openssl ca -config own-ca.cnf -gencrl -out revoked.pem")
    reloaded = site.node.ctl("reload")
    assert "no longer has all revocations" in reloaded.stdout + reloaded.stderr


def test_a_listeners_own_certificate_has_alarms_and_is_reloaded(site: Site) -> None:
    assert {alarm for alarm in site.node.alarms() if alarm[0].startswith("certificate")} == {("certificate_expires", "own")}
    site.shell("cp node1.pem short.pem")
    refused = site.node.ctl("reload", code=1)
    assert "listeners.own.tls_key" in refused.stdout + refused.stderr
    assert ("reload_failed", None) in site.node.alarms()
    site.shell("cp node1.key short.key")
    site.node.ctl("reload")
    assert not {kind for kind, _ in site.node.alarms()} & {"certificate_expires", "reload_failed"}
    with site.door(site.ports["own"], None).open() as opened:
        assert opened.getpeercert(binary_form=True) == ssl.PEM_cert_to_DER_cert((site.home / "node1.pem").read_text())


def test_check_config_and_a_reload_report_a_new_listener(site: Site) -> None:
    with (site.home / "magpie.toml").open("a") as file:
        file.write(f'[listeners.second]\nlisten = "127.0.0.1:{free_ports(1)}"\ntransport = "tls"\ntls_client_ca = "{site.home}/own-ca.pem"\n')
    assert site.node.ctl_json("reload")["needs_restart"] == [f"listeners.second.{key}" for key in ("listen", "tls_client_ca", "transport")]
    checked = run([site.node.magpie, "check-config", "--print"], variables=site.node.defaults)
    assert "set listeners.second.tls_client_crl to the same lists" in checked.stderr
    assert f'listeners.second.tls_cert = "{site.home}/node1.pem"  # default, derived' in checked.stdout
    assert "listeners.balancer.proxy_protocol = true  # variable MAGPIE_LISTENERS__BALANCER__PROXY_PROTOCOL" in checked.stdout


def test_haproxy_names_only_verified_clients_and_only_from_a_trusted_address(site: Site) -> None:
    trusted, untrusted = free_ports(1), free_ports(1)
    site.shell("""
        cat node1.pem node1.key >both.pem
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=meter-19 -keyout forged.key -out forged.pem
    """)
    (site.home / "haproxy.cfg").write_text(HAPROXY.format(trusted=trusted, untrusted=untrusted, node=site.ports["balancer"]))
    with running(["haproxy", "-db", "-f", "haproxy.cfg"], site.home / "haproxy.log", cwd=site.home) as haproxy:
        haproxy.wait_until("HAProxy listens", lambda: can_connect(untrusted))
        door = site.door(trusted, "meter-19")
        for is_resumed in (False, True):
            with contextlib.closing(Client(door, "proxied")) as client:
                found = site.node.api.get("/clients/proxied")
                assert (found["user"], found["authenticated_by"], found["listener"]) == ("meter-19", "certificate", "balancer")
                assert found["remote"] == f"127.0.0.1:{client.socket.getsockname()[1]}"
                assert client.socket.session_reused == is_resumed
                door.session = client.socket.session
        for port, certificate in ((trusted, None), (trusted, "forged"), (untrusted, "meter-19")):
            with pytest.raises(packets.Closed, match=f"CONNACK {NOT_AUTHORIZED:#x}"):
                Client(site.door(port, certificate), "proxied")
    site.node.await_log("not in the listener's proxy_certificates_from")
