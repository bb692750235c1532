"""The chat list, receipts and bad input, for MQTT 3.1.1 devices."""

import json
import time

import pytest

from kit.chats import ask, device, marker_path, take
from kit.cluster import Cluster
from kit.mqtt.blocking import Client

pytestmark = pytest.mark.default


def stable(rows: list[dict[str, object]]) -> list[dict[str, object]]:
    """`upto` moves with the partition's log, and the `scope` of a device includes the ACL."""
    return [{**row, "upto": bool(row["upto"]), "scope": None} for row in rows]


def test_the_list_is_ordered_by_activity_in_pages_also_over_http_and_in_ctl(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    chats = [f"chat/list/{number}" for number in range(25)]
    first.api.join([("ann", chat) for chat in [*chats, "chat/wide/#"]])
    for number, chat in enumerate(chats):
        for _ in range(number % 4):
            first.api.publish(chat, sender="ben")
        first.api.publish(chat, "é" * 300, sender="ann")
        time.sleep(0.002)
    first.api.publish(chats[0], user_properties={"magpie-quiet": ""})
    expected = [(chat, min(number % 4, 2), number % 4 == 3, "ann") for number, chat in enumerate(chats)][::-1]
    phone = device(second, "ann")
    for limits, pages in (({}, 1), ({"limit": 10}, 3), ({"bytes_max": 1500}, 25)):
        rows, answer = [], {"next": None}
        for _ in range(pages):
            answer = ask(phone, count_max=2, after=answer["next"], **limits)
            rows += answer["chats"]
        assert ([(it["topic"], it["unread"], it["more"], it["newest"]["sender"]) for it in rows], answer["next"]) == (expected, None)
    assert stable(second.api.get("/users/ann/chats?count_max=2")["chats"]) == stable(rows)
    table = first.ctl("membership", "chats", "ann").stdout
    assert table.splitlines()[2].split()[:2] == [chats[23], "3"]


def test_members_with_receipts_read_each_others_markers(cluster: Cluster) -> None:
    first, second, third = cluster.nodes
    chat = "chat/receipts"
    first.api.join([("cay", chat), ("dan", chat)], receipts=True)
    first.api.join([("eve", chat)])
    phone, laptop, shy = device(first, "cay"), device(second, "cay", "laptop"), device(third, "eve")
    laptop.subscribe("$chats/#")
    ids = [first.api.publish(chat) for _ in range(2)]
    assert [ask(phone, chat, read=it)["read"] for it in ids[::-1]] == [ids[1]] * 2
    assert json.loads(take(laptop, "$chats/")) == {"event": "read", "topic": chat, "read": ids[1]}
    third.api.call("PUT", marker_path("dan", chat), {"read": ids[0]})
    first.api.join([("dan", chat)], receipts=True, qos=2)
    assert ask(laptop, chat, readers=True)["readers"] == [{"user": "cay", "read": ids[1]}, {"user": "dan", "read": ids[0]}]
    assert ask(shy, chat, readers=True)["code"] == "not_authorized"
    first.api.leave([("cay", chat)])
    assert json.loads(take(laptop, "$chats/")) == {"event": "left", "topic": chat}


def test_bad_input_changes_nothing(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/bad"
    node.api.join([("fay", chat)])
    own = node.api.publish(chat)
    foreign = next(it for number in range(99) if (it := node.api.publish(f"chat/other/{number}"))[-7:-4] != own[-7:-4])
    phone = device(node, "fay")
    before = stable(ask(phone)["chats"])
    for fields in ({"read": foreign}, {"read": "000zz" + own[5:]}, {"read": "17"}, {"read": 17}, {"muted_until_ms": -1}, {"seen": own}, {}):
        assert ask(phone, chat, **fields).get("code") == "bad_request", fields
        node.api.call("PUT", marker_path("fay", chat), fields, 400)
    assert ask(phone, "chat/not-hers", muted_until_ms=1)["code"] == "not_authorized"
    node.api.call("PUT", marker_path("nobody", chat), {"read": own}, 404)
    assert ask(phone, after="x")["field"] == "after"
    assert ask(Client(node.mqtt, "anonymous", 4))["code"] == "not_authorized"
    assert stable(ask(phone)["chats"]) == before
