import contextlib
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import packets
from doors import Door
from kit import manual
from kit.certificates import Certificate
from kit.cluster import CALM, Cluster
from kit.mqtt.blocking import Client
from kit.ports import free_ports
from kit.programs import run


@dataclass
class Site:
    """Two nodes, of which each has its own files of CAs and lists."""

    cluster: Cluster
    port: int

    def shell(self, commands: str) -> None:
        run(["sh", "-ec", commands], cwd=self.cluster.home)

    def install(self, cas: bytes, lists: bytes, nodes: int = 2) -> None:
        for node in self.cluster.nodes[:nodes]:
            (self.cluster.home / f"{node.name}-cas.pem").write_bytes(cas)
            (self.cluster.home / f"{node.name}-lists.pem").write_bytes(lists)

    def connect(self, name: str, **options: Any) -> Client:
        home = self.cluster.home
        return Client(Certificate(home / f"{name}.pem", home / f"{name}.key").at(Door(self.port, "tls", home / "own-ca.pem")), name, **options)

    def admits(self, name: str) -> bool:
        with contextlib.suppress(packets.Closed, ssl.SSLError):
            self.connect(name).close()
            return True
        return False


@pytest.fixture(scope="package")
def site(magpie: Path) -> Iterator[Site]:
    cluster = Cluster(magpie, 2, CALM, {"partitions": 1, "auth.certificate_name": "cn"})
    site, home = Site(cluster, free_ports(2)), cluster.home
    create = manual.blocks("guides/tls.md", "sh", "Create a CA and certificates")[0].replace("DNS:localhost", "DNS:localhost,IP:127.0.0.1")
    site.shell(create.replace("-days 3650", "-days 60"))
    site.shell(manual.blocks("guides/device-certificates.md", "sh", "Revoke certificates")[0])
    site.install((home / "own-ca.pem").read_bytes(), (home / "revoked.pem").read_bytes())
    for number, node in enumerate(cluster.nodes):
        node.arguments += [
            f"--mqtts-listen=127.0.0.1:{site.port + number}",
            f"--tls-cert={home}/node1.pem",
            f"--tls-key={home}/node1.key",
            f"--tls-client-ca={home}/{node.name}-cas.pem",
            f"--tls-client-crl={home}/{node.name}-lists.pem",
        ]
    with cluster:
        yield site
