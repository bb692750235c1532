"""The certificate of a client, and the ban of its key. The test has a node of its own, which requires certificates."""

import contextlib
from pathlib import Path

import pytest

from administration.dashboard.actions import sign_in
from kit import certificates
from kit.browser import Page
from kit.cluster import CALM, Cluster
from kit.mqtt.blocking import Client

pytestmark = pytest.mark.browser


def test_a_key_is_banned_from_the_page_of_its_client(magpie: Path) -> None:
    cluster = Cluster(magpie, 1, CALM, {"auth.certificate_name": "cn"})
    [door], [node] = cluster.listen("tls"), cluster.nodes
    with cluster.configure({"tls_client_ca": door.ca}), contextlib.closing(Page(f"http://127.0.0.1:{node.http}/")) as page:
        certificate = certificates.issue(cluster.home, "meter")
        page.open("overview")
        sign_in(page, node.token)
        page.see("node1")
        with contextlib.closing(Client(certificate.at(door), "meter", keep_alive_s=0)):
            page.open("client/meter")
            for text in ("CN=magpie test", certificate.field("-serial"), certificate.key_hash):
                page.see(text)
            page.press("Ban the key")
            page.press("Preview")
            page.see("1 of 1 connected client would be disconnected")
            page.press("Ban")
            page.see("Not connected.")
        assert [it["target"] for it in node.api.get("/bans")["bans"]] == [f"key:{certificate.key_hash}"]
