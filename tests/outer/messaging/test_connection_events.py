"""Connection events as operators and clients see them. The simulation checks the other causes."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import packets
from kit import logins
from kit.api import Json
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.default

EVENTS = "$events/connections/+"
NOT_AUTHORIZED = 0x87
WITHIN_S = 30


def connect(node: Node, client: str, user: str = "meter") -> Client:
    return Client(node.mqtt, client, username=user, password=logins.token({"sub": user}))


def await_connections(node: Node, client: str, count: int) -> list[Json]:
    def read() -> list[Json]:
        shown = node.ctl("--json", "clients", "show", client, code=None).stdout
        return json.loads(shown)["connections"] if shown else []

    wait_until(f"{client} has {count} ended connections", WITHIN_S, lambda: len(read()) >= count, 0.3)
    return read()


@pytest.fixture(scope="module")
def node(magpie: Path) -> Iterator[Node]:
    with Cluster(magpie, 1, CALM, {"cluster.delayed": True}).with_chats() as cluster:
        [node] = cluster.nodes
        node.ctl("acl", "add", "allow", "all", "#")
        node.ctl("acl", "add", "allow", "all", "$events/#", "--user", "monitor")
        node.ctl("acl", "add", "allow", "all", "$delayed/#")
        with closing(connect(node, "early")):
            node.ctl("settings", "set", "cluster.connection_events", "true")
            node.api.keep_history(EVENTS, bytes_max=1 << 28)
        yield node


def test_a_connection_from_before_the_setting_has_an_event(node: Node) -> None:
    assert [it["cause"] for it in await_connections(node, "early", 1)] == ["lost"]


def test_an_offline_client_with_a_clean_session_is_shown(node: Node) -> None:
    name = "hall 3/meter+#é"
    with closing(connect(node, "monitor", "monitor")) as monitor:
        monitor.subscribe("$events/connections/hall%203%2Fmeter%2B%23%C3%A9")
        device = connect(node, name)
        address = "{}:{}".format(*device.socket.getsockname())
        device.disconnect()
        event = json.loads(monitor.receive(packets.PUBLISH).payload)
    assert 0 < event.pop("connected_ms") <= event.pop("time_ms")
    assert event == {"client": name, "user": "meter", "node": node.name, "address": address, "cause": "client"}
    with closing(connect(node, name)) as device:
        device.send(b"\x30" + packets.varint(200 << 20))
        device.until_closed(WITHIN_S)
    assert [it["cause"] for it in await_connections(node, name, 2)] == ["limit", "client"]
    shown = node.ctl("clients", "show", name).stdout
    assert "is offline" in shown and address in shown and "limit" in shown, shown
    node.ctl("clients", "show", "never-seen", code=1)


def test_clients_can_neither_forge_nor_read_events(node: Node) -> None:
    topic = "$events/connections/early"
    await_connections(node, "early", 1)
    with closing(connect(node, "forger", "monitor")) as forger:
        assert forger.publish(topic, b"{}").code == NOT_AUTHORIZED
        assert forger.publish(f"$delayed/1/{topic}", b"{}").code == NOT_AUTHORIZED
    with closing(connect(node, "curious")) as curious:
        filters = [EVENTS, f"$share/g/{EVENTS}", f"$queue/{EVENTS}", f"$from/0/{topic}"]
        curious.send(packets.subscribe(filters))
        assert list(curious.receive(packets.SUBACK).payload) == [NOT_AUTHORIZED] * len(filters)
        curious.subscribe("$history/#")
        curious.send(packets.publish(f"$history/{topic}", b"{}"))
        assert json.loads(curious.receive(packets.PUBLISH).payload)["code"] == "not_authorized"


def test_a_drain_has_its_own_cause(node: Node) -> None:
    with closing(connect(node, "drained")) as device:
        node.stop()
        device.until_closed(WITHIN_S)
    node.start()
    wait_until("the node is ready", 60, node.is_ready)
    assert [it["cause"] for it in await_connections(node, "drained", 1)] == ["shutting_down"]
