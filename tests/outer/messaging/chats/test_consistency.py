"""What a device with a copy of its chats relies on: acknowledged markers are stored, refusals say whether to retry, and the list hides nothing."""

import json
import time
from typing import Any

import pytest

import packets
from kit.chats import ask, device, marker_path, take
from kit.cluster import Cluster
from messaging.chats.publishing import WANTS_IDS, accepted, set_window
from packets import user_property

pytestmark = pytest.mark.default

QUIET = user_property("magpie-quiet", "")


def row_of(cluster: Cluster, user: str) -> Any:
    return cluster.nodes[1].api.get(f"/users/{user}/chats")["chats"][0]


def test_a_burst_of_markers_is_stored_and_spends_no_publish_rate(cluster: Cluster) -> None:
    node, chats = cluster.nodes[0], [f"chat/all/{number}" for number in range(150)]
    node.api.join([("gus", chat) for chat in chats])
    ids = {chat: node.api.publish(chat) for chat in chats}
    phone = device(node, "gus", claims={"limits": {"publish_rate": 20}})
    marks = [packets.publish(f"$chats/{chat}", json.dumps({"read": ids[chat]}).encode(), 1, number, version=4) for number, chat in enumerate(chats, 1)]
    phone.send(b"".join(marks) + packets.publish("$chats/", b"{}", version=4))
    answers = [json.loads(take(phone, "$chats/")) for _ in range(len(chats) + 1)]
    assert [it for it in answers if "code" in it] == []
    assert {it["topic"]: it["read"] for it in answers[-1]["chats"]} == ids
    assert node.api.metrics()["magpie_publish_rate_exceeded_total"] == 0, "requests spend the publish rate"
    assert node.api.metrics()["magpie_chat_marks_throttled_total"] > 0, "no limit was reached, so this shows nothing"


def test_a_refusal_says_whether_it_is_final_also_for_the_key_of_a_cancelled_message(cluster: Cluster) -> None:
    node, key = cluster.nodes[0], user_property("magpie-key", "k")
    phone = device(node, "hal", version=5, properties=WANTS_IDS)
    accepted(phone, "chat/final", b"one", key)
    scheduled = accepted(phone, "$delayed/300/chat/final/later", b"one", key)
    assert accepted(phone, "$delayed/299/chat/final/later", b"one", key) == scheduled
    node.api.call("DELETE", f"/delayed/{scheduled}", status=204)
    for topic, properties in (("chat/final", key), ("chat/final", user_property("magpie-id", "x")), ("$delayed/x/a", b""), ("$SYS/a", b"")):
        answer = phone.publish(topic, b"two", properties)
        assert answer.code >= 0x80 and answer.reason() != "" and "magpie-final" in answer.user_properties(), f"{topic} gets {answer}"
    answer = phone.publish("$delayed/1/chat/final/later", b"one", key)
    assert answer.code == 0x83 and "cancelled" in answer.reason(), f"the key of a cancelled message gets {answer}"
    limited = [phone.publish("$delayed/300/chat/final/later", b"x") for _ in range(4)][-1]
    assert (limited.code, limited.user_properties()) == (0x97, {})
    node.api.call("DELETE", "/users/hal/data")


def test_resuming_from_a_row_skips_no_delete_edit_or_reaction(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/resumed"
    set_window(node, 3600)
    node.api.join([("ida", chat)])
    older, newest = node.api.publish(chat, "older"), node.api.publish(chat, "newest")
    later = [
        node.api.publish(chat, "", deletes=older),
        node.api.publish(chat, "edited", edits=newest),
        node.api.publish(chat, "like", user_properties={"magpie-quiet": ""}),
    ]

    def resumed() -> list[str]:
        return [it["id"] for it in node.api.get(f"/messages/chat%2Fresumed?after={row_of(cluster, 'ida')['upto']}")["messages"]]

    assert resumed() == later
    last = node.api.publish(chat, "", deletes=newest)
    assert (row_of(cluster, "ida")["newest"], resumed()) == (None, [later[0], later[2], last])
    node.api.publish(chat)
    assert resumed() == []


@pytest.mark.long
def test_reactions_hide_no_unread_message_or_the_row_says_so(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/popular"
    node.api.join([("jo", chat)])
    posts = [node.api.publish(chat, sender="ann") for _ in range(3)]
    edit = node.api.publish(chat, "edited", edits=posts[2])
    node.api.join([("jo", "chat/idle")])
    fan = device(node, "fan", version=5)

    def react(count: int) -> None:
        for _ in range(count // 100):
            fan.send(b"".join(packets.publish(chat, b"+", 1, number + 1, properties=QUIET) for number in range(100)))
            fan.await_acknowledgements(100)

    def rows() -> Any:
        return node.api.get("/users/jo/chats")["chats"]

    react(2500)
    _idle, found = rows()
    assert (found["unread"], found["newest"]["id"], found["newest_edit"]["id"], "incomplete" in found) == (3, posts[2], edit, False)
    react(100_000)
    stopped, _idle = rows()
    assert [stopped[it] for it in ("topic", "newest", "more", "incomplete", "upto")] == [chat, None, True, True, None]
    assert node.api.metrics()["magpie_chat_searches_stopped_total"] == 1


def test_a_join_is_no_receipt(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/newcomer"
    node.api.join([("kim", chat)], receipts=True)
    earlier = node.api.publish(chat, sender="kim")
    node.api.join([("lou", chat)], receipts=True, history="all")
    phone = device(node, "kim")
    assert ask(phone, chat, readers=True)["readers"] == []
    node.api.call("PUT", marker_path("lou", chat), {"read": earlier})
    assert ask(phone, chat, readers=True)["readers"] == [{"user": "lou", "read": earlier}]


def test_a_members_own_message_hides_no_push_event(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/pushed/1"
    node.api.join([("max", chat), ("ned", chat)])
    worker = device(node, "worker", claims={"superuser": True})
    worker.subscribe("$events/push/#")
    question, reply = node.api.publish(chat, sender="max"), node.api.publish(chat, sender="ned")
    named, deadline = set[tuple[str, str]](), time.monotonic() + 30
    while len(named) < 2:
        event = json.loads(take(worker, "$events/push/", deadline - time.monotonic()))
        named |= {(user, event["id"]) for user in event["users"]}
    assert named == {("ned", question), ("max", reply)}
