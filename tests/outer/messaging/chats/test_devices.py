"""What the simulation leaves out for devices that keep a copy: sizes, times, paging, refusals, MQTT 3.1.1 and a silent node."""

import hashlib
import json
import signal
import statistics
import time
from typing import Any

from amendments import WANTS_IDS, accepted, refused
from lists import same
from rig import ask, call, device, join, marker_path, send, take

from kit.mqtt.blocking import Client
from nodes import Cluster
from packets import PUBLISH, publish, user_property
from report import check, wait_until
from scale_out import metric

SETTINGS = {"CLUSTER__CHAT_PRESENCE": "true"}


def topics(answer: Any) -> list[str]:
    return [it["topic"] for it in answer["chats"]]


def notice(raw: Client, event: str, **fields: Any) -> Any:
    """Passes over other notices."""
    while not {"event": event, **fields}.items() <= (found := json.loads(take(raw, "$chats/"))).items():
        pass
    return found


def changes(cluster: Cluster) -> str:
    first, second, _ = cluster.nodes
    call(first, "PUT", "/history-rules/chat%2F%23", {"for_s": 86_400, "edit_within_s": 3600})
    chats = [f"chat/sync/{number:03}" for number in range(200)]
    join(first, [("pat", chat) for chat in chats] + [("quin", chats[0])])
    older = send(first, chats[7], "older")
    ids = {chat: send(first, chat, "x" * 100) for chat in chats}
    phone = device(second, "pat")
    whole = ask(phone)
    idle = ask(phone, since=whole["sync"])
    same((idle["chats"], sorted(idle)), ([], ["chats", "next", "now_ms", "request_id", "sync", "user"]))
    size = len(json.dumps({"since": whole["sync"]}) + json.dumps(idle))
    check(size < 2000, f"an unchanged list takes {size} bytes")

    delete = send(first, chats[7], "", deletes=older)
    call(first, "PUT", marker_path("pat", chats[9]), {"read": ids[chats[9]]})
    changed = ask(phone, since=idle["sync"])
    same((topics(changed), changed["chats"][1]["latest"], "unchanged" in changed), ([chats[9], chats[7]], delete, False))
    call(first, "DELETE", "/users/pat/memberships/chat%2Fsync%2F000")
    left = ask(phone, since=changed["sync"])
    same((left["chats"], left["unchanged"]), ([], chats[1:]))

    # The oldest chat gets a message between two pages.
    for chat in chats[1:4]:
        send(first, chat)
    page = ask(phone, since=left["sync"], limit=2)
    newest = send(first, chats[1])
    last = ask(phone, since=left["sync"], limit=2, after=page["next"])
    same((topics(page), topics(last), last["next"]), ([chats[3], chats[2]], [chats[1]], None))
    same([it["latest"] for it in ask(phone, since=last["sync"])["chats"]], [newest])

    for since in ("", "x", whole["sync"][:-2], ask(device(first, "quin"))["sync"], 7):
        same([ask(phone, since=since).get(it) for it in ("code", "field", "chats")], ["bad_request", "since", None])
    return f"{size} bytes, and {len(json.dumps(whole))} for the whole list"


def watching(cluster: Cluster) -> str:
    first, second, third = cluster.nodes
    chat = "chat/watched"
    join(first, [("rae", chat), ("sam", chat)], receipts=True)
    join(first, [("shy", chat)])
    rae = device(first, "rae")
    same(ask(rae, chat, watch=True)["members"], [{"user": "rae", "read": None, "online": True}, {"user": "sam", "read": None, "online": False}])
    for user, request in ((user, request) for user in ("shy", "nobody") for request in ("watch", "typing")):
        same(ask(device(second, user), chat, **{request: True})["code"], "not_authorized")
    sam, times = device(second, "sam"), []
    notice(rae, "presence", user="sam", online=True)
    for _ in range(5):
        message = send(first, chat)
        call(third, "PUT", marker_path("shy", chat), {"read": message})
        for request, event in (({"read": message}, "member_read"), ({"typing": True}, "typing")):
            began = time.monotonic()
            ask(sam, chat, **request)
            got = json.loads(take(rae, "$chats/"))
            same((got["event"], got["user"]), (event, "sam"))
            times.append(time.monotonic() - began)
    join(third, [("tom", chat)], receipts=True)
    notice(rae, "member_joined", user="tom", read=None, online=False)
    join(third, [("tom", chat)])
    notice(rae, "member_left", user="tom")

    second.process.send_signal(signal.SIGSTOP)
    try:
        notice(rae, "presence", user="sam", online=None)
    finally:
        second.process.send_signal(signal.SIGCONT)
    notice(rae, "presence", user="sam", online=True)
    call(third, "DELETE", "/users/rae/memberships/chat%2Fwatched")
    notice(rae, "stale")
    same(ask(rae, chat, watch=True)["code"], "not_authorized")
    return f"notices took {statistics.median(times) * 1000:.0f} ms, at most {max(times) * 1000:.0f}"


def limits_of_watches(cluster: Cluster) -> None:
    node, chats = cluster.nodes[0], [f"chat/many/{number}" for number in range(17)]
    join(node, [("uma", chat) for chat in chats], receipts=True)
    uma = device(node, "uma")
    same([ask(uma, chat, watch=True).get("code") for chat in chats], [None] * 16 + ["rate_limited"])
    ask(uma, chats[1], watch=False)
    same(ask(uma, chats[16], watch=True)["more"], False)
    join(node, [(f"fan{number:04}", chats[0]) for number in range(999)], receipts=True)
    notice(uma, "stale", topic=chats[0])
    same(ask(uma, chats[0], watch=True)["more"], False)
    join(node, [("fan0999", chats[0])], receipts=True)
    notice(uma, "stale", topic=chats[0])
    crowd = ask(uma, chats[0], watch=True)
    same((len(crowd["members"]), crowd["more"]), (1000, True))


def busy_member(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/busy"
    users = [f"calm{number}" for number in range(10)]
    join(node, [(user, chat) for user in (*users, "busy", "onlooker")], receipts=True)
    onlooker, calm = device(node, "onlooker"), [device(node, user) for user in users]
    busy = [device(node, "busy", f"busy{number}") for number in range(2)]
    ask(onlooker, chat, watch=True)
    for typist in busy * 20 + calm:
        ask(typist, chat, typing=True)
    for user in users:
        notice(onlooker, "typing", user=user)
    ids = [it["id"] for it in call(node, "POST", "/publish", {"messages": [{"topic": chat, "payload": "x", "qos": 1}] * 150})["results"]]
    began, notices = time.monotonic(), 1
    for number, message in enumerate(ids):
        # With a mute, the marker is committed at once.
        ask(busy[number % len(busy)], chat, read=message, muted_until_ms=0)
    while notice(onlooker, "member_read", user="busy")["read"] != ids[-1]:
        notices += 1
    check(notices <= 20 * (time.monotonic() - began + 1), f"one member has caused {notices} notices")


def refused_marks(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/" + "x" * 60_000
    stranger, before = device(node, "stranger"), metric(node, "magpie_log_written_bytes_total")
    for _ in range(50):
        same(ask(stranger, chat, muted_until_ms=1)["code"], "not_authorized")
    written = metric(node, "magpie_log_written_bytes_total") - before
    check(written < 25 * len(chat), f"the log has grown by {written} bytes")


def notices_of_erasures(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    chat, path = "chat/announced", "/messages/chat%2Fannounced"
    join(first, [("val", chat)])
    call(first, "DELETE", f"{path}/{send(first, chat)}")
    same(call(first, "GET", path)["messages"], [])
    call(first, "PUT", "/history-rules/chat%2F%23", {"for_s": 86_400, "announce_erasures": True})
    call(second, "DELETE", path)
    call(second, "DELETE", f"{path}/{(message := send(first, chat))}")
    call(second, "DELETE", "/users/val/data?messages=true")
    call(second, "DELETE", "/users/val/data?messages=true")
    notices = call(first, "GET", path)["messages"]
    expected = [f"user:{hashlib.sha256(b'val').hexdigest()[:32]}", f"message:{message}", "topic"]
    same([(dict(it["user_properties"])["magpie-erased"], it["sender"]) for it in notices], [(it, None) for it in expected])
    join(first, [("vic", chat)], history="all")
    vic = device(first, "vic")
    vic.send(publish(f"$history/{chat}", b'{"limit": 1, "bytes_max": 340}', version=4))
    same(json.loads(take(vic, "$history/")).get("code"), "too_large")
    refused(device(first, "eve", version=5).publish(chat, b"", user_property("magpie-erased", "topic")), 0x83, "reserved")
    call(first, "POST", "/publish", {"topic": chat, "user_properties": {"magpie-erased": "topic"}}, 400)
    call(first, "PUT", "/history-rules/chat%2F%23", {"for_s": 86_400, "announce_erasures": False})


def notice_behind_messages(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    join(node, [("ida", "loud/1")])
    ida = device(node, "ida")
    ask(ida)
    for _ in range(12):
        send(node, "loud/1", "x" * 600_000)
    join(node, [("ida", "loud/2")])
    notice(ida, "joined", topic="loud/2")


def queued_deletes(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "queued/1"
    call(node, "PUT", "/history-rules/queued%2F%23", {"for_s": 3600, "edit_within_s": 3600})
    join(node, [("kim", chat)])
    original = send(node, chat, "spam")
    for name in ("early", "late"):
        phone = device(node, "kim", name, clean=False)
        ask(phone)
        phone.close()
    send(node, chat, "reason", sender="mod", deletes=original)
    call(node, "DELETE", "/users/mod/data?messages=true")

    def check_queue(name: str) -> None:
        packet = device(node, "kim", name, version=5, clean=False, properties=WANTS_IDS).receive(PUBLISH, 20)
        check(packet.payload == b"" and packet.user_properties()["magpie-deletes"] == original, f"{name} got {packet}")

    check_queue("early")
    call(node, "POST", "/erasures/flush")
    check_queue("late")


def deletes_outside_history(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "brief/1"
    call(node, "PUT", "/history-rules/brief%2F%23", {"for_s": 3600, "edit_within_s": 3600})
    wes, eve = (device(node, user, version=5, properties=WANTS_IDS) for user in ("wes", "eve"))

    def delete(original: str) -> str:
        refused(eve.publish(chat, b"", user_property("magpie-deletes", original)), 0x87, "only the authenticated sender")
        return accepted(wes, chat, b"", user_property("magpie-deletes", original))

    def history() -> Any:
        return call(node, "GET", "/messages/brief%2F1")["messages"]

    same((delete(accepted(wes, f"$delayed/300/{chat}", b"waiting")), call(node, "GET", "/delayed?sender=wes")["messages"]), ("", []))
    scheduled = accepted(wes, f"$delayed/0/{chat}", b"published")
    wait_until("the message is published", 20, history)
    published = history()[0]["id"]
    same([delete(scheduled)], [it["id"] for it in history() if it.get("deletes") == published])
    same(len(history()), 1)
    # A restore would find it waiting.
    erased, after = [], ""
    while after is not None:
        page = call(node, "GET", "/erasures/record" + (after and f"?after={after}"))
        erased, after = erased + [it.get("id") for it in page["erasures"]], page["next"]
    check(scheduled in erased and published in erased, f"the record lacks an id: {erased}")

    retained = send(node, chat, "retained", sender="wes", retain=True)
    call(node, "PUT", "/history-rules/brief%2F%23", {"for_s": 1})
    wait_until("history drops it", 20, lambda: not history())
    check(delete(retained) != "", "the delete is not published")
    call(node, "GET", "/retained/brief%2F1", status=404)


def push_to_wildcards(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/pushed/team/1"
    join(node, [("xia", "chat/pushed/team/#"), ("yan", "chat/pushed/+/1"), ("zed", "chat/pushed/+/2"), ("abe", "chat/pushed/#"), ("abe", chat)])
    call(node, "PUT", marker_path("abe", chat), {"muted_until_ms": 1 << 50})
    worker = device(node, "worker", claims={"superuser": True})
    worker.subscribe("$events/push/#")
    send(node, chat)
    while (event := json.loads(take(worker, "$events/push/")))["topic"] != chat:
        pass
    same(event["users"], ["xia", "yan"])


CASES = {
    "a list with since has only the changes, also across pages": changes,
    "a watch tells receipts, typing, presence and members": watching,
    "the limits of watches": limits_of_watches,
    "a busy member does not use up a chat's notices": busy_member,
    "the marks of a stranger are not written to the log": refused_marks,
    "erasures are announced under a rule that asks for it": notices_of_erasures,
    "a notice reaches a client whose buffer is full of messages": notice_behind_messages,
    "a queued delete outlives its sender, before and after the batch": queued_deletes,
    "a delete reaches scheduled and retained messages of its sender": deletes_outside_history,
    "members with a wildcard get push events": push_to_wildcards,
}
