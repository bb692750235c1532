"""The texts `data` and `private` of a membership, and conditional changes: their forms, and who can see them."""

import contextlib
import json
from dataclasses import replace
from http.client import HTTPConnection
from typing import Any

import pytest

import packets
from kit.api import path
from kit.chats import ask, device, marker_path, take
from kit.cluster import Cluster

pytestmark = pytest.mark.default


def membership(cluster: Cluster, user: str, *fields: str) -> list[list[Any]]:
    return [[it.get(field) for field in fields] for it in cluster.nodes[2].api.get(path("users", user, "memberships"))["memberships"]]


def test_conditions_in_bulk_and_in_ctl(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/conditions"
    node.api.join([("texts-ida", chat), ("texts-jon", chat)], qos=2, history="all", receipts=True, data="role")
    changes = [
        {"user": "texts-ida", "if": "present", "publish": False}, {"user": "texts-jon", "if": "absent", "data": None},
        {"user": "texts-kim", "if": "present", "data": "x"}, {"user": "texts-lou", "if": "absent", "data": ""},
    ]
    report = node.api.call("POST", "/memberships", {"add": [{"filter": chat, **it} for it in changes]})
    assert (report["changed"], report["unchanged"], report["refused"]) == (2, 2, [])
    found = [membership(cluster, it["user"], "publish", "qos", "history", "receipts", "data") for it in changes]
    assert found == [[[False, 2, "all", True, "role"]], [[True, 2, "all", True, "role"]], [], [[False, 1, "joined", False, ""]]]

    for arguments, expected in (
        (("add", "--if", "present", "--no-publish", "--data", "new"), [False, 2, "new", None]),
        (("private", "pinned"), [False, 2, "new", "pinned"]),
        (("add", "--publish"), [True, 1, "new", "pinned"]),
        (("add", "--if", "present", "--no-data"), [True, 1, None, "pinned"]),
        (("private", "--clear"), [True, 1, None, None]),
    ):
        node.ctl("membership", arguments[0], "texts-jon", chat, *arguments[1:])
        assert membership(cluster, "texts-jon", "publish", "qos", "data", "private") == [expected], arguments


def test_errors_say_what_is_wrong_with_a_condition_or_a_text(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    for body, hint in (({"if": True}, 'field "if"'), ({"if": "exists"}, "expected `absent` or `present`"), ({"data": {}}, "expected a string")):
        assert hint in node.api.call("PUT", path("users", "texts-zoe", "memberships", "chat/m"), body, 400)["error"]
    done = node.ctl("membership", "add", "texts-zoe", "chat/m", "--if", "present", "--no-publish")
    assert done.stdout.startswith("texts-zoe is not a member of chat/m, or already has these options")


def test_texts_are_limited_and_those_of_a_connection_apply_in_order(cluster: Cluster) -> None:
    api, chat, longest = cluster.nodes[0].api, "chat/limits", "é" * 256
    api.join([("texts-max", chat)], data=longest)
    phone = device(cluster.nodes[1], "texts-max")
    for value in (longest + "x", 7, {"pinned": True}):
        assert [ask(phone, chat, private=value).get(it) for it in ("code", "field")] == ["bad_request", "private"]
        assert api.call("PUT", marker_path("texts-max", chat), {"private": value}, 400)["field"] == "private"
        assert api.call("POST", "/memberships", {"add": [{"user": "texts-max", "filter": chat, "data": value}]}, 400)["field"] == "add[0].data"
    assert api.call("PUT", path("users", "texts-max", "memberships", chat), {"if": "missing"}, 400)["field"] == "if"
    assert ask(phone, "chat/not-his", private="x")["code"] == "not_authorized"
    api.call("PUT", marker_path("nobody", chat), {"private": "x"}, 404)

    texts = [*map(str, range(20)), None, longest]
    phone.send(b"".join(packets.publish(f"$chats/{chat}", json.dumps({"private": it}).encode(), version=4) for it in texts))
    assert [json.loads(take(phone, "$chats/")).get("private") for _ in texts] == texts
    assert ask(phone, chat, muted_until_ms=1)["private"] == longest
    assert [(it["data"], it["private"]) for it in ask(phone)["chats"]] == [(longest, longest)]
    api.leave([("texts-max", chat)])
    api.join([("texts-max", chat)])
    assert membership(cluster, "texts-max", "data", "private") == [[None, None]]


def test_texts_reach_only_their_user_and_the_backend(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/secrets"
    keys = {it: node.ctl_json("api-key", "add", f"texts-{it}", "--scope", it)["key"] for it in ("read", "backend")}
    node.api.join([("texts-ned", chat), ("texts-oli", chat)], receipts=True)
    own, other = device(node, "texts-ned"), device(node, "texts-oli")
    with contextlib.closing(HTTPConnection("127.0.0.1", node.http, 30)) as connection:
        connection.request("GET", "/api/v1/trace?user=texts-ned&payload=true&seconds=30", headers={"Authorization": f"Bearer {node.token}"})
        trace = connection.getresponse()
        node.api.join([("texts-ned", chat)], receipts=True, data="SECRET data")
        ask(own, chat, private="SECRET private", read=node.api.publish(chat))
        assert json.dumps(ask(own)).count("SECRET") == 2
        ask(own, chat, typing=True, request_id="last")
        lines = []
        while not lines or "last" not in lines[-1]:
            lines.append(trace.readline().decode())
            assert lines[-1], "the trace has ended"
    assert sum(f'"$chats/{chat}"' in it for it in lines) >= 3 and "SECRET" not in "".join(lines)

    seen = [ask(other), ask(other, chat, watch=True), ask(other, chat, readers=True), node.api.get("/explain", action="publish", user="texts-ned", topic=chat)]
    assert "SECRET" not in json.dumps(seen)
    for scope, count in (("read", 0), ("backend", 2)):
        api = replace(node.api, token=keys[scope])
        assert [json.dumps(it).count("SECRET") for it in (api.get("/users/texts-ned/memberships"), api.get("/memberships", filter=chat))] == [count] * 2
    for subject in ({"user": "texts-ned"}, {"topic": chat}):
        assert node.ctl("dump", *(f"--{name}={value}" for name, value in subject.items())).stdout.count("SECRET") == 2
    assert not any(b"SECRET" in it.log.read_bytes() for it in cluster.nodes)
