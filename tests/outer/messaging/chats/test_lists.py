"""The chat list, receipts and bad input, for MQTT 3.1.1 devices."""

import json
import subprocess
import time

from rig import ask, call, device, join, marker_path, send, take

from kit.mqtt.blocking import Client
from nodes import Cluster
from report import check


def same(got: object, expected: object) -> None:
    check(got == expected, f"{got} in place of {expected}")


def stable(rows: list[dict[str, object]]) -> list[dict[str, object]]:
    """`upto` moves with the partition's log, and the `scope` of a device includes the ACL."""
    return [{**row, "upto": bool(row["upto"]), "scope": None} for row in rows]


def order_and_pages(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    chats = [f"chat/list/{number}" for number in range(25)]
    join(first, [("ann", chat) for chat in [*chats, "chat/wide/#"]])
    for number, chat in enumerate(chats):
        for _ in range(number % 4):
            send(first, chat, sender="ben")
        send(first, chat, "é" * 300, sender="ann")
        time.sleep(0.002)
    send(first, chats[0], user_properties={"magpie-quiet": ""})
    expected = [(chat, min(number % 4, 2), number % 4 == 3, "ann") for number, chat in enumerate(chats)][::-1]
    phone = device(second, "ann")
    for limits, pages in (({}, 1), ({"limit": 10}, 3), ({"bytes_max": 1500}, 25)):
        rows, answer = [], {"next": None}
        for _ in range(pages):
            answer = ask(phone, count_max=2, after=answer["next"], **limits)
            rows += answer["chats"]
        same(([(it["topic"], it["unread"], it["more"], it["newest"]["sender"]) for it in rows], answer["next"]), (expected, None))
    same(stable(call(second, "GET", "/users/ann/chats?count_max=2")["chats"]), stable(rows))
    command = [first.arguments[0], "ctl", "--http", f"{first.host}:{first.http}", "--token-file", str(cluster.home / "token"), "membership", "chats", "ann"]
    table = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stdout
    same(table.splitlines()[2].split()[:2], [chats[23], "3"])


def receipts(cluster: Cluster) -> None:
    first, second, third = cluster.nodes
    chat = "chat/receipts"
    join(first, [("cay", chat), ("dan", chat)], receipts=True)
    join(first, [("eve", chat)])
    phone, laptop, shy = device(first, "cay"), device(second, "cay", "laptop"), device(third, "eve")
    laptop.subscribe("$chats/#")
    ids = [send(first, chat) for _ in range(2)]
    same([ask(phone, chat, read=it)["read"] for it in ids[::-1]], [ids[1]] * 2)
    same(json.loads(take(laptop, "$chats/")), {"event": "read", "topic": chat, "read": ids[1]})
    call(third, "PUT", marker_path("dan", chat), {"read": ids[0]})
    join(first, [("dan", chat)], receipts=True, qos=2)
    same(ask(laptop, chat, readers=True)["readers"], [{"user": "cay", "read": ids[1]}, {"user": "dan", "read": ids[0]}])
    same(ask(shy, chat, readers=True)["code"], "not_authorized")
    call(first, "POST", "/memberships", {"remove": [{"user": "cay", "filter": chat}]})
    same(json.loads(take(laptop, "$chats/")), {"event": "left", "topic": chat})


def bad_input(cluster: Cluster) -> None:
    node, chat = cluster.nodes[0], "chat/bad"
    join(node, [("fay", chat)])
    own = send(node, chat)
    foreign = next(it for number in range(99) if (it := send(node, f"chat/other/{number}"))[-7:-4] != own[-7:-4])
    phone = device(node, "fay")
    before = stable(ask(phone)["chats"])
    for fields in ({"read": foreign}, {"read": "000zz" + own[5:]}, {"read": "17"}, {"read": 17}, {"muted_until_ms": -1}, {"seen": own}, {}):
        same((fields, ask(phone, chat, **fields).get("code")), (fields, "bad_request"))
        call(node, "PUT", marker_path("fay", chat), fields, 400)
    same(ask(phone, "chat/not-hers", muted_until_ms=1)["code"], "not_authorized")
    call(node, "PUT", marker_path("nobody", chat), {"read": own}, 404)
    same(ask(phone, after="x")["field"], "after")
    same(ask(Client(node.mqtt, "anonymous", 4))["code"], "not_authorized")
    same(stable(ask(phone)["chats"]), before)


CASES = {
    "the list is ordered by activity, in pages, also over HTTP and in ctl": order_and_pages,
    "members with receipts read each other's markers": receipts,
    "bad input changes nothing": bad_input,
}
