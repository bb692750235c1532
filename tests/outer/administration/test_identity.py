"""Devices with certificates, as an operator sees them: bans of keys, users without passwords, and client ids. It needs OpenSSL.

The simulation checks bans and the replacement of sessions across nodes.
"""

import contextlib
import json
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import packets
from kit import certificates, webhook
from kit.certificates import Certificate
from kit.cluster import CALM, Cluster, free_ports, variables
from kit.mqtt.blocking import Client

pytestmark = pytest.mark.default

BY_NAME = {"auth.certificate_name": "cn", "allow_anonymous": True}
MAXIMUM_PACKET_SIZE = 0x27


@dataclass
class Fleet:
    """One node with a listener that requires client certificates. It is created before the cluster starts."""

    cluster: Cluster

    def __post_init__(self) -> None:
        [self.door] = self.cluster.listen("tls")
        [self.node] = self.cluster.nodes
        self.cluster.configure({"tls_client_ca": self.door.ca})

    def issue(self, name: str, key: Path | None = None) -> Certificate:
        return certificates.issue(self.cluster.home, name, key)

    def connect(self, certificate: Certificate, client_id: str, **options: Any) -> contextlib.closing[Client]:
        return contextlib.closing(Client(certificate.at(self.door), client_id, **options))

    def error(self, *arguments: object) -> str:
        """Runs a command of `magpie ctl` that must fail."""
        done = self.node.ctl(*arguments, code=None)
        assert done.returncode, done.stdout
        return done.stderr


@pytest.fixture(scope="module")
def fleet(magpie: Path) -> Iterator[Fleet]:
    made = Fleet(Cluster(magpie, 1, CALM, BY_NAME | {"cluster.delayed": True}))
    with made.cluster:
        yield made


def refused(code: int) -> Any:
    return pytest.raises(packets.Closed, match=f"CONNACK {code:#x}")


def details(certificate: Certificate) -> dict[str, object]:
    expires_ms = 1000 * ssl.cert_time_to_seconds(certificate.field("-enddate"))
    return {"serial": certificate.field("-serial"), "issuer": "CN=magpie test", "key_sha256": certificate.key_hash, "expires_ms": expires_ms}


def test_a_client_shows_its_certificate(fleet: Fleet) -> None:
    certificate = fleet.issue("shown")
    with fleet.connect(certificate, "shown"), contextlib.closing(Client(fleet.node.mqtt, "plain")):
        assert fleet.node.api.get("/clients/shown")["certificate"] == details(certificate)
        assert fleet.node.api.get("/clients/plain")["certificate"] is None
        shown = fleet.node.ctl("clients", "show", "shown").stdout
        assert f"key:{certificate.key_hash}" in shown and certificate.field("-serial") in shown


def test_a_ban_follows_the_key_and_not_the_certificate(fleet: Fleet) -> None:
    stolen, replacement = fleet.issue("meter"), fleet.issue("meter")
    chain = fleet.cluster.home / "chain.pem"
    chain.write_text(fleet.door.ca.read_text() + stolen.file.read_text(), encoding="utf-16", newline="\r\n")
    with fleet.connect(stolen, "thief") as thief, fleet.connect(replacement, "meter") as owner:
        owner.subscribe("later", qos=1)
        assert thief.publish("$delayed/5/later", b"thief").code == 0
        assert [it["id"] for it in fleet.node.ctl_json("ban", "add", "--certificate", chain, "--dry-run")["clients"]] == ["thief"]
        assert fleet.node.ctl_json("ban", "add", "--certificate", chain)["target"] == f"key:{stolen.key_hash}"
        thief.receive(packets.DISCONNECT)
        assert owner.publish("$delayed/5/later", b"owner").code == 0
        assert owner.receive(packets.PUBLISH).payload == b"owner", "a banned key's scheduled message is dropped"
    with refused(0x8A):
        fleet.connect(fleet.issue("renamed", stolen.key), "renamed")
    fleet.node.ctl("ban", "remove", f"key:{stolen.key_hash.upper()}")
    with fleet.connect(stolen, "found"):
        pass


def test_a_ban_that_would_match_nobody_is_refused(fleet: Fleet) -> None:
    one, other = fleet.issue("one"), fleet.issue("other")
    both = fleet.cluster.home / "both.pem"
    both.write_text(one.file.read_text() + other.file.read_text())
    for file, expected in ((fleet.door.ca, "only certificates of CAs"), (both, "several"), (one.key, "has no certificate")):
        assert expected in fleet.error("ban", "add", "--certificate", file)
    assert "fingerprint" in fleet.error("ban", "add", f"key:{one.field('-fingerprint')}")
    assert fleet.node.api.get("/bans")["bans"] == []


def test_a_user_without_a_password_has_only_limits(fleet: Fleet, tmp_path: Path) -> None:
    node, certificate = fleet.node, fleet.issue("pump")
    node.ctl("user", "add", "pump", "--no-password")
    with fleet.connect(certificate, "pump") as before:
        node.ctl("user", "limits", "pump", "--max-packet-size", "2KiB")
        before.receive(packets.DISCONNECT)
    with fleet.connect(certificate, "pump") as limited:
        assert limited.connack.values(MAXIMUM_PACKET_SIZE) == [2048]
    for password in (None, "", "pump"):
        with refused(0x86):
            Client(node.mqtt, "guess", username="pump", password=password)
    assert "cannot be a superuser" in fleet.error("user", "superuser", "pump", "true")
    for body in ({}, {"no_password": True, "superuser": True}, {"no_password": True, "password": "secret"}):
        node.api.call("PUT", "/users/pump", body, status=400)

    exported = tmp_path / "cluster.toml"
    exported.write_text(node.ctl("export").stdout)
    user = node.api.get("/users/pump")
    node.ctl("user", "remove", "pump")
    node.ctl("apply", exported)
    assert node.api.get("/users/pump") == user and user["no_password"]


def test_the_setting_reserves_a_name_as_the_client_id(fleet: Fleet) -> None:
    node, certificate = fleet.node, fleet.issue("valve")
    with fleet.connect(certificate, "other"):
        changed = node.ctl("settings", "set", "auth.certificate_client_id", "true")
        assert "locks out 1 of" in changed.stdout + changed.stderr
    for client_id in ("other", "valve-1", ""):
        with refused(0x85):
            fleet.connect(certificate, client_id)
    with contextlib.closing(Client(node.mqtt, "valve", 4, clean=False)) as anonymous:
        anonymous.subscribe("planted", qos=1)
    node.ctl("settings", "set", "auth.bind_client_ids", "true")
    with fleet.connect(certificate, "valve", version=4, clean=False):
        assert node.api.get("/clients/valve/subscriptions")["subscriptions"] == []
    for setting in ("auth.bind_client_ids", "auth.certificate_client_id"):
        node.ctl("settings", "unset", setting)


def test_the_http_authenticator_gets_the_certificate(magpie: Path) -> None:
    requests = []

    def take(body: bytes) -> int:
        requests.append(json.loads(body))
        return 503

    with webhook.receiving(take) as url:
        fleet = Fleet(Cluster(magpie, 1, CALM, {"auth.http_url": url}))
        with fleet.cluster:
            certificate = fleet.issue("asked")
            with refused(0x88):
                fleet.connect(certificate, "asked")
            assert requests[0]["certificate"].items() >= details(certificate).items()


def test_a_ban_of_a_key_warns_of_listeners_that_see_no_keys(magpie: Path) -> None:
    listener = {"listen": f"127.0.0.1:{free_ports(1)}", "proxy_protocol": True, "proxy_certificates_from": "127.0.0.1/32"}
    cluster = Cluster(magpie, 3, CALM, BY_NAME)
    asked, _, proxied = cluster.nodes
    proxied.defaults = proxied.defaults | variables({f"listeners.balancer.{key}": value for key, value in listener.items()})
    with cluster:
        assert "does not apply on the listener balancer" in asked.ctl("ban", "add", f"key:{'a' * 64}").stderr
        assert asked.ctl_json("ban", "add", f"key:{'b' * 64}")["proxied_listeners"] == ["balancer"]
        assert asked.ctl("ban", "add", "user:meter").stderr == ""
