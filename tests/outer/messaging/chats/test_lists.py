"""The chat list, badges, receipts and bad input, for MQTT 3.1.1 devices."""

import itertools
import json
import time
from functools import partial
from typing import Any

import pytest

from kit.chats import ask, device, marker_path, take
from kit.cluster import Cluster
from kit.mqtt.blocking import Client
from report import wait_until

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


def test_the_work_for_a_whole_list_is_linear_at_every_page_size(cluster: Cluster) -> None:
    chats = [f"chat/linear/{number}" for number in range(240)]
    cluster.nodes[0].api.join([("gil", chat) for chat in chats])
    sync = cluster.nodes[0].api.chats("gil")["sync"]
    cluster.nodes[0].api.call("POST", "/publish", {"messages": [{"topic": chat, "qos": 1} for chat in chats[::2]]})
    expected = [it["topic"] for it in cluster.nodes[0].api.chats("gil")["chats"]]
    phone, nodes = device(cluster.nodes[1], "gil"), itertools.cycle(cluster.nodes)

    def balanced(**query: Any) -> Any:
        return next(nodes).api.chats("gil", **{name: value for name, value in query.items() if value})

    # The first page reads all chats, and so does one further page on each node.
    for request, query, whole_reads in (
        (balanced, {"limit": 10}, 4), (balanced, {"limit": 7, "since": sync}, 4),
        (partial(ask, phone), {"limit": 10}, 2), (partial(ask, phone), {"bytes_max": 6000}, 2),
    ):
        before, listed, page = cluster.metric("magpie_chat_rows_read_total"), [], {"next": None}
        while not listed or page["next"]:
            page = request(after=page["next"], **query)
            listed += [it["topic"] for it in page["chats"]]
        assert listed == expected[:120 if "since" in query else 240]
        # A limit on the size drops some of the rows that were read.
        assert cluster.metric("magpie_chat_rows_read_total") - before <= (whole_reads + (3 if "bytes_max" in query else 1)) * len(chats), query


def test_a_chat_that_is_left_between_pages_has_no_row_and_is_no_longer_unchanged(cluster: Cluster) -> None:
    api = cluster.nodes[0].api
    api.join([("hal", f"chat/left/{number}") for number in range(5)])
    order = [it["topic"] for it in api.chats("hal")["chats"]]
    pages = api.pages("/users/hal/chats", limit=1)
    seen = [next(pages), next(pages)]
    api.leave([("hal", order[2])])
    seen += pages
    assert [it["topic"] for page in seen for it in page["chats"]] == order[:2] + order[3:]
    api.join([("hal", order[2])])
    assert sorted(it["topic"] for it in api.chats("hal", since=seen[-1]["sync"])["chats"]) == sorted(order)


def test_badges_are_sums_over_unmuted_chats_and_say_when_they_are_lower_bounds(cluster: Cluster) -> None:
    api, users = cluster.nodes[0].api, [f"badged{number}" for number in range(70)]
    api.join([(user, "chat/badge/all") for user in users] + [(users[0], f"chat/badge/{number}") for number in range(200)])
    api.join([(users[1], "chat/badge/busy"), (users[2], "chat/badge/#")])
    api.publish("chat/badge/all", sender=users[3], mentions=[users[4], users[5]])
    api.call("POST", "/publish", {"messages": [{"topic": f"chat/badge/{it}", "qos": 1} for it in [*range(200), *["busy"] * 101]]})
    api.call("PUT", marker_path(users[4], "chat/badge/all"), {"muted_until_ms": 1 << 50})
    expected = {user: {"unread": 1, "chats": 1, "mentions": 0} for user in users} | {
        users[0]: {"unread": 201, "chats": 201, "mentions": 0},
        users[1]: {"unread": 101, "chats": 2, "mentions": 0, "more": True},
        users[3]: {"unread": 0, "chats": 0, "mentions": 0},
        users[4]: {"unread": 0, "chats": 0, "mentions": 1},
        users[5]: {"unread": 1, "chats": 1, "mentions": 1},
    }
    assert cluster.nodes[1].api.call("POST", "/unread", {"users": [*users, users[5]]}) == {"users": expected}
    assert api.call("POST", "/unread", {"users": []}) == {"users": {}}
    assert api.call("POST", "/unread", {"users": ["x"] * 1001}, 400)["field"] == "users"
    assert api.call("POST", "/unread", {"users": ["x", "\0"]}, 400)["field"] == "users[1]"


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


def test_an_alarm_names_the_user_whose_join_is_refused(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    first.ctl("settings", "set", "cluster.user_memberships_max", 1, "--yes")
    try:
        wait_until("a join is refused", 30, lambda: second.api.call("POST", "/memberships", {"add": [{"user": "full-bot", "filter": f"chat/{time.time_ns()}"}]})["refused"])
    finally:
        first.ctl("settings", "unset", "cluster.user_memberships_max", "--yes")
    (alarm,) = (it for it in first.api.alarms() if it["subject"] == "cluster.user_memberships_max")
    assert alarm["kind"] == "limit_nearly_reached" and '"full-bot"' in alarm["text"]
