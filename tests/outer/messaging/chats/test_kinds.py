"""Pages by kind over MQTT, over HTTP and in `ctl`, at their real size. The simulation covers gaps and `upto`."""

import contextlib
import json
from typing import Any

import pytest

import packets
from kit.api import Json, path
from kit.chats import device, take
from kit.cluster import Cluster
from kit.mqtt.blocking import Client

pytestmark = pytest.mark.default

QUIET = {"magpie-quiet": ""}


def ask_page(client: Client, topic: str, **fields: Any) -> Json:
    client.send(packets.publish(f"$history/{topic}", json.dumps(fields).encode(), version=4))
    page: Json = json.loads(take(client, "$history/"))
    return page


def read_back(client: Client, topic: str, **fields: Any) -> list[list[str]]:
    """The ids of each page."""
    pages: list[Json] = []
    while not pages or pages[-1]["next"]:
        pages.append(ask_page(client, topic, before=pages[-1]["next"] if pages else None, **fields))
    assert not any(it["gap"] for it in pages)
    assert [bool(it["upto"]) for it in pages] == [True] + [False] * (len(pages) - 1)
    return [[message["id"] for message in it["messages"]] for it in pages]


def test_messages_are_reachable_behind_22000_reactions(cluster: Cluster) -> None:
    api, chat = cluster.nodes[0].api, "chat/reactions"
    api.publish(chat, "before the join")
    api.join([("kai", chat)], history="joined")
    message = api.publish(chat, "hello")
    reaction = {"topic": chat, "payload": "+", "qos": 1, "user_properties": QUIET}
    for _ in range(22):
        api.call("POST", "/publish", {"messages": [reaction] * 1000})
    # With a rule of its own, the device gets history only from its membership.
    claims = {"acl": [{"permission": "allow", "action": "publish", "topic": "other"}]}
    with contextlib.closing(device(cluster.nodes[1], "kai", claims=claims)) as phone:
        assert read_back(phone, chat, without_quiet=True) == [[], [], [message]]
    shown = cluster.nodes[0].ctl_json("history", "show", chat, "--without-quiet")
    assert [it["payload"] for it in shown["messages"]] == ["hello", "before the join"]


def test_edits_deletes_and_notices_pass_every_filter(cluster: Cluster) -> None:
    node, chat, thread = cluster.nodes[0], "kinds/thread", {"thread": "a=b"}
    api = node.api
    api.keep_history(chat, edit_within_s=3600, announce_erasures=True)
    api.join([("lea", chat)])
    plain, deleted, erased = (api.publish(chat, user_properties={"thread": "other"}) for _ in range(3))
    reply, reaction = api.publish(chat, user_properties=thread), api.publish(chat, user_properties=thread | QUIET)
    edit, delete = api.publish(chat, edits=reply), api.publish(chat, deletes=deleted)
    api.call("DELETE", path("messages", chat, erased))
    changes = [api.messages(chat)["messages"][0]["id"], delete, edit]
    assert len(set(changes)) == 3

    with contextlib.closing(device(node, "lea")) as phone:
        assert read_back(phone, chat, without_quiet=True) == [[*changes, reply, plain]]
        assert read_back(phone, chat, property=["thread", "a=b"], limit=3) == [changes, [reaction, reply]]
        assert read_back(phone, chat, property=["thread", "a=b"], without_quiet=True) == [[*changes, reply]]
        assert read_back(phone, chat, property=["thread", "none"], amends_upto=erased) == [changes[:2]]
        for field, value in [("property", ["thread"]), ("property", "thread"), ("without_quiet", 1)]:
            answer = ask_page(phone, chat, **{field: value})
            assert (answer["code"], answer["field"]) == ("bad_request", field)

    page = api.messages(chat, after=plain, property_name="thread", property_value="a=b", without_quiet="true")
    assert [it["id"] for it in page["messages"]] == [reply, *changes[::-1]]
    assert api.call("GET", path("messages", chat) + "?property_name=thread", None, 400)["field"] == "property_value"
    shown = node.ctl_json("history", "show", chat, "--property", "thread=a=b")
    assert [it["id"] for it in shown["messages"]] == [*changes, reaction, reply]
    api.call("DELETE", path("history-rules", chat), None, 204)
