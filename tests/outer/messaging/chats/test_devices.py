"""What the simulation leaves out for devices that keep a copy: sizes, times, paging, refusals, MQTT 3.1.1 and a silent node."""

import hashlib
import json
import signal
import statistics
import time
from typing import Any

import pytest

from kit.chats import ask, device, marker_path, take
from kit.cluster import Cluster
from kit.mqtt.blocking import Client
from messaging.chats.publishing import WANTS_IDS, accepted, refused, set_window
from packets import PUBLISH, publish, user_property
from report import wait_until

pytestmark = pytest.mark.default


def topics(answer: Any) -> list[str]:
    return [it["topic"] for it in answer["chats"]]


def notice(raw: Client, event: str, **fields: Any) -> Any:
    """Passes over other notices."""
    while not {"event": event, **fields}.items() <= (found := json.loads(take(raw, "$chats/"))).items():
        pass
    return found


def test_a_list_with_since_has_only_the_changes_also_across_pages(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    set_window(first, 3600)
    chats = [f"chat/sync/{number:03}" for number in range(200)]
    first.api.join([("pat", chat) for chat in chats] + [("quin", chats[0])])
    older = first.api.publish(chats[7], "older")
    ids = {chat: first.api.publish(chat, "x" * 100) for chat in chats}
    phone = device(second, "pat")
    whole = ask(phone)
    idle = ask(phone, since=whole["sync"])
    assert (idle["chats"], sorted(idle)) == ([], ["chats", "next", "now_ms", "request_id", "sync", "user"])
    size = len(json.dumps({"since": whole["sync"]}) + json.dumps(idle))
    assert size < 2000, f"an unchanged list takes {size} bytes"

    delete = first.api.publish(chats[7], "", deletes=older)
    first.api.call("PUT", marker_path("pat", chats[9]), {"read": ids[chats[9]]})
    changed = ask(phone, since=idle["sync"])
    assert (topics(changed), changed["chats"][1]["latest"], "unchanged" in changed) == ([chats[9], chats[7]], delete, False)
    first.api.call("DELETE", "/users/pat/memberships/chat%2Fsync%2F000")
    left = ask(phone, since=changed["sync"])
    assert (left["chats"], left["unchanged"]) == ([], chats[1:])

    # The oldest chat gets a message between two pages.
    for chat in chats[1:4]:
        first.api.publish(chat)
    page = ask(phone, since=left["sync"], limit=2)
    newest = first.api.publish(chats[1])
    last = ask(phone, since=left["sync"], limit=2, after=page["next"])
    assert (topics(page), topics(last), last["next"]) == ([chats[3], chats[2]], [chats[1]], None)
    assert [it["latest"] for it in ask(phone, since=last["sync"])["chats"]] == [newest]

    for since in ("", "x", whole["sync"][:-2], ask(device(first, "quin"))["sync"], 7):
        assert [ask(phone, since=since).get(it) for it in ("code", "field", "chats")] == ["bad_request", "since", None]
    print(f"{size} bytes, and {len(json.dumps(whole))} for the whole list")


def test_a_watch_reports_receipts_typing_presence_and_members(cluster: Cluster) -> None:
    first, second, third = cluster.nodes
    chat = "chat/watched"
    first.api.join([("rae", chat), ("sam", chat)], receipts=True)
    first.api.join([("shy", chat)])
    rae = device(first, "rae")
    joined = first.api.chats("rae")["chats"][0]["joined"]
    members = [{"user": user, "joined": joined, "read": None, "online": user == "rae"} for user in ("rae", "sam")]
    assert ask(rae, chat, watch=True)["members"] == members
    for user, request in ((user, request) for user in ("shy", "nobody") for request in ("watch", "typing")):
        assert ask(device(second, user), chat, **{request: True})["code"] == "not_authorized"
    sam, times = device(second, "sam"), []
    notice(rae, "presence", user="sam", online=True)
    for _ in range(5):
        message = first.api.publish(chat)
        third.api.call("PUT", marker_path("shy", chat), {"read": message})
        for request, event in (({"read": message}, "member_read"), ({"typing": True}, "typing")):
            began = time.monotonic()
            ask(sam, chat, **request)
            got = json.loads(take(rae, "$chats/"))
            assert (got["event"], got["user"]) == (event, "sam")
            times.append(time.monotonic() - began)
    third.api.join([("tom", chat)], receipts=True)
    assert notice(rae, "member_joined", user="tom", read=None, online=False)["joined"] > message > joined
    third.api.join([("tom", chat)])
    notice(rae, "member_left", user="tom")

    second.signal(signal.SIGSTOP)
    try:
        notice(rae, "presence", user="sam", online=None)
    finally:
        second.signal(signal.SIGCONT)
    notice(rae, "presence", user="sam", online=True)
    third.api.call("DELETE", "/users/rae/memberships/chat%2Fwatched")
    notice(rae, "stale")
    assert ask(rae, chat, watch=True)["code"] == "not_authorized"
    print(f"notices took {statistics.median(times) * 1000:.0f} ms, at most {max(times) * 1000:.0f}")


def test_watches_and_their_members_are_limited(cluster: Cluster) -> None:
    node, chats = cluster.nodes[0], [f"chat/many/{number}" for number in range(17)]
    node.api.join([("uma", chat) for chat in chats], receipts=True)
    uma = device(node, "uma")
    assert [ask(uma, chat, watch=True).get("code") for chat in chats] == [None] * 16 + ["rate_limited"]
    ask(uma, chats[1], watch=False)
    assert ask(uma, chats[16], watch=True)["more"] == False
    node.api.join([(f"fan{number:04}", chats[0]) for number in range(999)], receipts=True)
    notice(uma, "stale", topic=chats[0])
    assert ask(uma, chats[0], watch=True)["more"] == False
    node.api.join([("fan0999", chats[0])], receipts=True)
    notice(uma, "stale", topic=chats[0])
    crowd = ask(uma, chats[0], watch=True)
    assert (len(crowd["members"]), crowd["more"]) == (1000, True)
    # This leave brings uma among the first 1,000 names.
    node.api.leave([("fan0000", chats[0])])
    changes = (it for it in iter(lambda: json.loads(take(uma, "$chats/")), None) if it["event"] != "presence")
    assert next(changes) == {"event": "member_left", "topic": chats[0], "user": "fan0000"}


def test_a_busy_member_does_not_use_up_the_notices_of_a_chat(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/busy"
    users = [f"calm{number}" for number in range(10)]
    node.api.join([(user, chat) for user in (*users, "busy", "onlooker")], receipts=True)
    onlooker, calm = device(node, "onlooker"), [device(node, user) for user in users]
    busy = [device(node, "busy", f"busy{number}") for number in range(2)]
    ask(onlooker, chat, watch=True)
    for typist in busy * 20 + calm:
        ask(typist, chat, typing=True)
    for user in users:
        notice(onlooker, "typing", user=user)
    ids = [it["id"] for it in node.api.call("POST", "/publish", {"messages": [{"topic": chat, "payload": "x", "qos": 1}] * 150})["results"]]
    began, notices = time.monotonic(), 1
    for number, message in enumerate(ids):
        # With a mute, the marker is committed at once.
        ask(busy[number % len(busy)], chat, read=message, muted_until_ms=0)
    while notice(onlooker, "member_read", user="busy")["read"] != ids[-1]:
        notices += 1
    assert notices <= 20 * (time.monotonic() - began + 1), f"one member has caused {notices} notices"


def test_the_marks_of_a_stranger_are_not_written_to_the_log(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/" + "x" * 60_000
    stranger, before = device(node, "stranger"), node.api.metric("magpie_log_written_bytes_total")
    for _ in range(50):
        assert ask(stranger, chat, muted_until_ms=1)["code"] == "not_authorized"
    written = node.api.metric("magpie_log_written_bytes_total") - before
    assert written < 25 * len(chat), f"the log has grown by {written} bytes"


def test_erasures_are_announced_under_a_rule_that_asks_for_it(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    chat, path = "chat/announced", "/messages/chat%2Fannounced"
    first.api.join([("val", chat), ("reader", chat)])
    first.api.call("DELETE", f"{path}/{first.api.publish(chat)}")
    assert first.api.call("GET", path)["messages"] == []
    first.api.call("PUT", "/history-rules/chat%2F%23", {"for_s": 86_400, "announce_erasures": True})
    second.api.call("DELETE", path)
    second.api.call("DELETE", f"{path}/{(message := first.api.publish(chat))}")
    first.api.publish(chat, sender="val")
    for user in ("reader", "val", "val"):
        second.api.call("DELETE", f"/users/{user}/data?messages=true")
    notices = first.api.call("GET", path)["messages"]
    expected = [f"user:{hashlib.sha256(b'val').hexdigest()[:32]}", f"message:{message}", "topic"]
    assert [(dict(it["user_properties"])["magpie-erased"], it["sender"]) for it in notices] == [(it, None) for it in expected]
    first.api.join([("vic", chat)], history="all")
    vic = device(first, "vic")
    vic.send(publish(f"$history/{chat}", b'{"limit": 1, "bytes_max": 340}', version=4))
    assert json.loads(take(vic, "$history/")).get("code") == "too_large"
    refused(device(first, "eve", version=5).publish(chat, b"", user_property("magpie-erased", "topic")), 0x83, "reserved")
    first.api.call("POST", "/publish", {"topic": chat, "user_properties": {"magpie-erased": "topic"}}, 400)
    first.api.call("PUT", "/history-rules/chat%2F%23", {"for_s": 86_400, "announce_erasures": False})


def test_a_notice_reaches_a_client_whose_buffer_is_full_of_messages(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    node.api.join([("ida", "loud/1")], history="none")
    ida = device(node, "ida")
    ask(ida)
    for _ in range(12):
        node.api.publish("loud/1", "x" * 600_000)
    node.api.join([("ida", "loud/2")], history="none")
    notice(ida, "joined", topic="loud/2")


def test_a_queued_delete_outlives_its_sender_before_and_after_the_batch(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "queued/1"
    node.api.call("PUT", "/history-rules/queued%2F%23", {"for_s": 3600, "edit_within_s": 3600})
    node.api.join([("kim", chat)])
    original = node.api.publish(chat, "spam")
    for name in ("early", "late"):
        phone = device(node, "kim", name, clean=False)
        ask(phone)
        phone.close()
    node.api.publish(chat, "reason", sender="mod", deletes=original)
    node.api.call("DELETE", "/users/mod/data?messages=true")

    def check_queue(name: str) -> None:
        packet = device(node, "kim", name, version=5, clean=False, properties=WANTS_IDS).receive(PUBLISH, 20)
        assert packet.payload == b"" and packet.user_properties()["magpie-deletes"] == original, f"{name} got {packet}"

    check_queue("early")
    node.api.call("POST", "/erasures/flush")
    check_queue("late")


def test_a_delete_reaches_scheduled_and_retained_messages_of_its_sender(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "brief/1"
    node.api.call("PUT", "/history-rules/brief%2F%23", {"for_s": 3600, "edit_within_s": 3600})
    wes, eve = (device(node, user, version=5, properties=WANTS_IDS) for user in ("wes", "eve"))

    def delete(original: str) -> str:
        refused(eve.publish(chat, b"", user_property("magpie-deletes", original)), 0x87, "only the authenticated sender")
        return accepted(wes, chat, b"", user_property("magpie-deletes", original))

    def history() -> Any:
        return node.api.get("/messages/brief%2F1")["messages"]

    assert (delete(accepted(wes, f"$delayed/300/{chat}", b"waiting")), node.api.get("/delayed?sender=wes")["messages"]) == ("", [])
    scheduled = accepted(wes, f"$delayed/0/{chat}", b"published")
    wait_until("the message is published", 20, history)
    published = history()[0]["id"]
    assert [delete(scheduled)] == [it["id"] for it in history() if it.get("deletes") == published]
    assert len(history()) == 1
    # A restore would find it waiting.
    erased = [it.get("id") for page in node.api.pages("/erasures/record") for it in page["erasures"]]
    assert scheduled in erased and published in erased, f"the record lacks an id: {erased}"

    retained = node.api.publish(chat, "retained", sender="wes", retain=True)
    node.api.call("PUT", "/history-rules/brief%2F%23", {"for_s": 1})
    wait_until("history drops it", 20, lambda: not history())
    assert delete(retained) != "", "the delete is not published"
    node.api.call("GET", "/retained/brief%2F1", status=404)


def test_members_with_a_wildcard_get_push_events(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/pushed/team/1"
    node.api.join([("xia", "chat/pushed/team/#"), ("yan", "chat/pushed/+/1"), ("zed", "chat/pushed/+/2"), ("abe", "chat/pushed/#"), ("abe", chat)])
    node.api.call("PUT", marker_path("abe", chat), {"muted_until_ms": 1 << 50})
    worker = device(node, "worker", claims={"superuser": True})
    worker.subscribe("$events/push/#")
    node.api.publish(chat)
    while (event := json.loads(take(worker, "$events/push/")))["topic"] != chat:
        pass
    assert event["users"] == ["xia", "yan"]
