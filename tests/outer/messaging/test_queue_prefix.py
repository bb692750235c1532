"""The prefix `$queue/` with permissions, limits and the HTTP API. The simulation checks the order of its messages."""

import itertools
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import packets
from kit import logins
from kit.api import path
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client

pytestmark = pytest.mark.default

QUOTA_EXCEEDED = 0x97
NO_LOCAL = 0x04


def connect(node: Node, client: str, user: str = "meter", **options: Any) -> Client:
    return Client(node.mqtt, client, username=user, password=logins.token({"sub": user}), **options)


def filters_of(node: Node, client: str) -> list[str]:
    return sorted(it["filter"] for it in node.api.get(f"/clients/{client}/subscriptions")["subscriptions"])


def codes(client: Client, *filters: str, **options: Any) -> list[int]:
    client.send(packets.subscribe(filters, **options))
    return list(client.receive(packets.SUBACK).payload)


@pytest.fixture(scope="module")
def node(magpie: Path) -> Iterator[Node]:
    with Cluster(magpie, 1, CALM, {"session.max_subscriptions_per_client": 3}).with_chats() as cluster:
        [node] = cluster.nodes
        node.ctl("acl", "add", "allow", "all", "#")
        node.ctl("acl", "add", "allow", "all", "$queue/#", "--user", "literal")
        node.ctl("acl", "add", "deny", "subscribe", "secret/#")
        yield node


def test_a_queue_shares_its_topics_and_still_matches_literally(node: Node) -> None:
    with closing(connect(node, "worker1")) as first, closing(connect(node, "worker2", "literal")) as second:
        for worker in (first, second):
            worker.subscribe("$queue/jobs/#", qos=1)
        for number in range(2):
            node.api.publish("jobs/a", str(number))
        assert {worker.receive(packets.PUBLISH).payload for worker in (first, second)} == {b"0", b"1"}
        node.api.publish("$queue/jobs/a", "literal")
        assert second.receive(packets.PUBLISH).payload == b"literal"
        second.send(packets.unsubscribe(["$queue/jobs/#"]))
        assert second.receive(packets.UNSUBACK).payload == b"\0"
        subscribed = {client: node.api.get(f"/clients/{client}/subscriptions")["subscriptions"] for client in ("worker1", "worker2")}
    assert [it["filter"] for it in subscribed["worker1"]] == ["$share/$queue/jobs/#"]
    assert subscribed["worker2"] == []


def test_the_api_ends_both_subscriptions_and_joins_no_group(node: Node) -> None:
    with closing(connect(node, "away", "literal", clean=False, properties=packets.session_expiry(600))) as away:
        away.subscribe("$queue/y/#", qos=1)
        away.disconnect()
    with closing(connect(node, "here", "literal")) as here:
        here.subscribe("$queue/y/#", "last", qos=1)
        route = path("users", "literal", "subscriptions", "$queue/y/#")
        assert node.api.call("DELETE", route)["changed"] == ["away", "here"]
        assert node.api.call("DELETE", route)["unchanged"] == ["away", "here"]
        assert (filters_of(node, "away"), filters_of(node, "here")) == ([], ["last"])
        node.api.publish("y/1", "unwanted")
        node.api.publish("last", "last")
        assert here.receive(packets.PUBLISH).payload == b"last"
        assert "joins no share group" in node.ctl("user", "subscribe", "literal", "$queue/z/#").stderr
        assert filters_of(node, "here") == ["$queue/z/#", "last"]


def test_a_queue_in_a_token_is_literal(node: Node) -> None:
    token = logins.token({"sub": "literal", "subscriptions": ["$queue/t/#"]})
    with closing(Client(node.mqtt, "bearer", username="literal", password=token)):
        assert filters_of(node, "bearer") == ["$queue/t/#"]
    node.await_log("$queue/ in the client's credentials joins no share group")


@pytest.mark.parametrize(("user", "topics", "is_allowed", "says"), [
    ("meter", "y/#", True, "messages from y/# arrive"),
    ("literal", "y/#", True, "messages from the literal topics $queue/y/# arrive"),
    ("literal", "$other/#", False, "needs the permission for $other/#, and no rule allows it"),
    ("literal", "secret/#", False, "needs the permission for secret/#, and a rule forbids it"),
    ("meter", "secret/#", False, "needs the permission for secret/#, and a rule forbids it"),
])
def test_explain_agrees_with_the_broker(node: Node, user: str, topics: str, is_allowed: bool, says: str) -> None:
    explained = node.ctl_json("explain", "subscribe", user, f"$queue/{topics}")
    with closing(connect(node, "explained", user)) as client:
        assert (codes(client, f"$queue/{topics}") == [0]) == explained["allowed"] == is_allowed
        assert bool(filters_of(node, "explained")) == is_allowed
    assert says in explained["why"]


def test_a_queue_beyond_the_clients_limit_leaves_nothing(node: Node) -> None:
    with closing(connect(node, "full", "literal")) as client:
        client.subscribe("a", "b")
        assert codes(client, "$queue/k/#") == [QUOTA_EXCEEDED]
        client.subscribe("c")
        assert filters_of(node, "full") == ["a", "b", "c"]


def test_a_queue_beyond_the_nodes_limit_leaves_nothing(magpie: Path) -> None:
    shapes = ["/".join(("f", *levels)) for levels in itertools.product("x+", repeat=9)]
    with Cluster(magpie, 1, CALM) as cluster, closing(Client(cluster.nodes[0].mqtt, "filler")) as filler:
        [node] = cluster.nodes
        # The table limits the placements of `+`. It gets that of the first filter's group, and that of the second filter itself.
        first, second = "+/" * 11 + "a", "+/" * 14 + "a"
        filler.subscribe(first, f"f/{second}")
        assert QUOTA_EXCEEDED in codes(filler, *shapes)
        with closing(Client(node.mqtt, "worker")) as worker:
            assert codes(worker, f"$queue/{first}", f"$queue/{second}") == [QUOTA_EXCEEDED] * 2
            assert filters_of(node, "worker") == []


def test_no_local_keeps_a_queue_literal(node: Node) -> None:
    with closing(connect(node, "local", "literal")) as client:
        assert codes(client, "$queue/n/#", qos=1 | NO_LOCAL) == [1]
        assert filters_of(node, "local") == ["$queue/n/#"]
    node.await_log("$queue/ joins no share group with No Local")


def test_an_unknown_order_is_granted_and_logged(node: Node) -> None:
    with closing(connect(node, "misspelled")) as client:
        assert codes(client, "$share/g/o/#", properties=packets.user_property("magpie-order", "Topic")) == [0]
    node.await_log("magpie-order is not understood")


def test_other_habits_from_emqx_are_logged(node: Node) -> None:
    counter = connect(node, "counter")
    codes(counter, "$SYS/brokers/+/clients/connected")
    for client, topics, says in [
        ("exclusive", "$exclusive/t/a", "$exclusive/ is a literal topic"),
        ("presence", "$SYS/brokers/+/clients/+/connected", "$SYS has no events of clients"),
    ]:
        assert says not in node.log.read_text()
        codes(connect(node, client), topics)
        node.await_log(says)
