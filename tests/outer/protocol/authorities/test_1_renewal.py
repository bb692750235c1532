import pytest

import packets
from kit import manual
from kit.programs import output
from report import wait_until

from .conftest import Site

pytestmark = pytest.mark.default

NOT_AUTHORIZED = 0x87


def test_a_fleet_moves_to_a_new_ca_as_the_guide_says(site: Site) -> None:
    home, (node, other) = site.cluster.home, site.cluster.nodes
    trust_both, issue, _, remove = manual.blocks("guides/device-certificates.md", "sh", "Renew the CA")

    def install(lists: str, nodes: int = 2) -> None:
        site.install((home / "devices-ca.pem").read_bytes(), (home / lists).read_bytes(), nodes)
        node.ctl("reload", "--all-nodes")

    def use(metric: str, ca: str, file: str) -> float | None:
        key = output(["sh", "-c", f"openssl x509 -in {home}/{file} -noout -pubkey | openssl pkey -pubin -outform DER | sha256sum"])[:8]
        return node.api.metrics().get(f'magpie_client_ca_{metric}{{ca="CN={ca}",key="{key}"}}')

    wait_until("the CA's expiry raises an alarm", 60, lambda: ("client_ca_expires", "mqtts") in node.alarms())
    old = site.connect("meter-17")
    site.shell(trust_both)
    install("revoked.pem", nodes=1)
    assert ("client_cas_differ", "mqtts") in other.alarms()
    install("revoked.pem")
    assert ("client_cas_differ", "mqtts") not in other.alarms()

    site.shell(issue)
    renewed = site.connect("meter-18")
    wait_until("both CAs are used", 60, lambda: use("connections", "magpie-ca", "own-ca.pem") == use("connections", "devices-2", "new-ca.pem") == 1)
    assert use("handshakes_total", "magpie-ca", "own-ca.pem") == 1

    site.shell(remove)
    install("revoked.pem")
    assert old.receive(packets.DISCONNECT, 60).code == NOT_AUTHORIZED
    assert not site.admits("meter-17")
    node.await_log('certificate="CN=meter-17, serial ')
    renewed.publish("a", b"still here")
    renewed.close()
    wait_until("the old CA is unused", 60, lambda: use("connections", "magpie-ca", "own-ca.pem") == 0)
    wait_until("the alarm ends", 60, lambda: "client_ca_expires" not in dict(node.alarms()))
