import contextlib

import pytest

from administration.dashboard.actions import PHONES, sign_in
from kit.browser import Page
from kit.cluster import STEADY, Cluster, free_ports
from kit.mqtt.blocking import Client


@pytest.fixture(scope="package")
def nodes(magpie):
    """Three nodes in three zones. The phones are spread over the nodes, each with a subscription."""
    cluster = Cluster(magpie, defaults=STEADY, settings={"cluster.chats": True})
    cluster.listen("ws")
    cluster.listen("wss")
    for number, node in enumerate(cluster.nodes, 1):
        node.arguments += ["--zone", f"zone-{number}"]
    cluster.nodes[0].arguments += ["--https-listen", f"127.0.0.1:{free_ports(1)}"]
    with cluster, contextlib.ExitStack() as stack:
        for number in range(PHONES):
            phone = Client(cluster.nodes[number % 3].mqtt, f"phone-{number:02}", keep_alive_s=0)
            stack.callback(phone.close)
            phone.subscribe(f"chat/g/{number:02}")
        yield cluster.nodes


@pytest.fixture(scope="package")
def page(nodes):
    """The dashboard of node1, signed in with the API token."""
    with contextlib.closing(Page(f"http://127.0.0.1:{nodes[0].http}/")) as page:
        page.open("overview")
        sign_in(page, nodes[0].token)
        page.see("node3")
        yield page
