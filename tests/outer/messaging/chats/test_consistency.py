"""What a device with a copy of its chats relies on: acknowledged markers are stored, refusals say whether to retry, and the list hides nothing."""

import json
import time
from typing import Any

from amendments import WANTS_IDS, accepted, set_window
from lists import same
from rig import ask, call, device, join, marker_path, send, take

import packets
from nodes import Cluster, Node, http
from packets import user_property
from report import check

SETTINGS = {"CLUSTER__MEMBER_PUSH_FILTERS": "chat/pushed/#", "CLUSTER__PUSH_DELAY": "1s", "AUTH__JWT_SUPERUSER_CLAIM": "superuser"}
QUIET = user_property("magpie-quiet", "")


def row_of(cluster: Cluster, user: str) -> Any:
    return call(cluster.nodes[1], "GET", f"/users/{user}/chats")["chats"][0]


def counted(node: Node, metric: str) -> int:
    lines = http(node.http, "/metrics", token=node.token)[1].splitlines()
    return int(next(it.split()[1] for it in lines if it.startswith(f"{metric} ")))


def mark_all(cluster: Cluster) -> None:
    node, chats = cluster.nodes[0], [f"chat/all/{number}" for number in range(150)]
    join(node, [("gus", chat) for chat in chats])
    ids = {chat: send(node, chat) for chat in chats}
    phone = device(node, "gus", claims={"limits": {"publish_rate": 20}})
    marks = [packets.publish(f"$chats/{chat}", json.dumps({"read": ids[chat]}).encode(), 1, number, version=4) for number, chat in enumerate(chats, 1)]
    phone.send(b"".join(marks) + packets.publish("$chats/", b"{}", version=4))
    answers = [json.loads(take(phone, "$chats/")) for _ in range(len(chats) + 1)]
    same([it for it in answers if "code" in it], [])
    same({it["topic"]: it["read"] for it in answers[-1]["chats"]}, ids)
    check(counted(node, "magpie_publish_rate_exceeded_total") == 0, "requests spend the publish rate")
    check(counted(node, "magpie_chat_marks_throttled_total") > 0, "no limit was reached, so this shows nothing")


def final_refusals(cluster: Cluster) -> None:
    node, key = cluster.nodes[0], user_property("magpie-key", "k")
    phone = device(node, "hal", version=5, properties=WANTS_IDS)
    accepted(phone, "chat/final", b"one", key)
    scheduled = accepted(phone, "$delayed/300/chat/final/later", b"one", key)
    same(accepted(phone, "$delayed/299/chat/final/later", b"one", key), scheduled)
    call(node, "DELETE", f"/delayed/{scheduled}", status=204)
    for topic, properties in (("chat/final", key), ("chat/final", user_property("magpie-id", "x")), ("$delayed/x/a", b""), ("$SYS/a", b"")):
        answer = phone.publish(topic, b"two", properties)
        check(answer.code >= 0x80 and answer.reason() != "" and "magpie-final" in answer.user_properties(), f"{topic} gets {answer}")
    answer = phone.publish("$delayed/1/chat/final/later", b"one", key)
    check(answer.code == 0x83 and "cancelled" in answer.reason(), f"the key of a cancelled message gets {answer}")
    limited = [phone.publish("$delayed/300/chat/final/later", b"x") for _ in range(4)][-1]
    same((limited.code, limited.user_properties()), (0x97, {}))
    call(node, "DELETE", "/users/hal/data")


def resuming(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/resumed"
    set_window(node, 3600)
    join(node, [("ida", chat)])
    older, newest = send(node, chat, "older"), send(node, chat, "newest")
    later = [send(node, chat, "", deletes=older), send(node, chat, "edited", edits=newest), send(node, chat, "like", user_properties={"magpie-quiet": ""})]

    def resumed() -> list[str]:
        return [it["id"] for it in call(node, "GET", f"/messages/chat%2Fresumed?after={row_of(cluster, 'ida')['upto']}")["messages"]]

    same(resumed(), later)
    last = send(node, chat, "", deletes=newest)
    same((row_of(cluster, "ida")["newest"], resumed()), (None, [later[0], later[2], last]))
    send(node, chat)
    same(resumed(), [])


def popular_post(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/popular"
    join(node, [("jo", chat)])
    posts = [send(node, chat, sender="ann") for _ in range(3)]
    edit = send(node, chat, "edited", edits=posts[2])
    join(node, [("jo", "chat/idle")])
    fan = device(node, "fan", version=5)

    def react(count: int) -> None:
        for _ in range(count // 100):
            fan.send(b"".join(packets.publish(chat, b"+", 1, number + 1, properties=QUIET) for number in range(100)))
            fan.await_acknowledgements(100)

    def rows() -> Any:
        return call(node, "GET", "/users/jo/chats")["chats"]

    react(2500)
    _idle, found = rows()
    same((found["unread"], found["newest"]["id"], found["newest_edit"]["id"], "incomplete" in found), (3, posts[2], edit, False))
    react(100_000)
    stopped, _idle = rows()
    same([stopped[it] for it in ("topic", "newest", "more", "incomplete", "upto")], [chat, None, True, True, None])
    same(counted(node, "magpie_chat_searches_stopped_total"), 1)


def receipts_of_newcomers(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/newcomer"
    join(node, [("kim", chat)], receipts=True)
    earlier = send(node, chat, sender="kim")
    join(node, [("lou", chat)], receipts=True, history="all")
    phone = device(node, "kim")
    same(ask(phone, chat, readers=True)["readers"], [])
    call(node, "PUT", marker_path("lou", chat), {"read": earlier})
    same(ask(phone, chat, readers=True)["readers"], [{"user": "lou", "read": earlier}])


def push_despite_a_reply(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/pushed/1"
    join(node, [("max", chat), ("ned", chat)])
    worker = device(node, "worker", claims={"superuser": True})
    worker.subscribe("$events/push/#")
    question, reply = send(node, chat, sender="max"), send(node, chat, sender="ned")
    named, deadline = set[tuple[str, str]](), time.monotonic() + 30
    while len(named) < 2:
        event = json.loads(take(worker, "$events/push/", deadline - time.monotonic()))
        named |= {(user, event["id"]) for user in event["users"]}
    same(named, {("ned", question), ("max", reply)})


CASES = {
    "a burst of markers is stored, and spends no publish rate": mark_all,
    "a refusal says whether it is final, also for the key of a cancelled message": final_refusals,
    "resuming from a row's upto skips no delete, edit or reaction": resuming,
    "reactions hide no unread message, or the row says so": popular_post,
    "a join is no receipt": receipts_of_newcomers,
    "a member's own message hides no push event": push_despite_a_reply,
}
