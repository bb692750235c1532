"""The features of data format 7 between neighbouring releases. Each check begins on one node, and ends on another."""

import contextlib
import hashlib
import itertools
import json

import packets
from kit.api import path
from kit.chats import ask, device, marker_path
from kit.cluster import Node
from kit.mqtt.blocking import Client
from report import check, wait_until
from storage.inspection import history, payloads

# Each check gets new users and topics.
NAMES = (f"seven{number}" for number in itertools.count())
CONFIGURATION = """
acl = [
    { effect = "allow", action = "all", who = "everybody", pattern = "#" },
    { effect = "deny", action = "publish", who = "client:NAME", pattern = "applied" },
]

[settings]
cluster.retention = [{ filter = "NAME/#", age = "1h" }]

[users.NAME]
password = { env = "PASSWORD" }

[api_keys.applied]
key = { env = "KEY" }
scope = "read"
"""


def verify(one: Node, other: Node) -> None:
    for feature in (configuration, quota, markers, erasure, wills, takeover):
        feature(one, other, next(NAMES))


def configuration(one: Node, other: Node, name: str) -> None:
    """Replaces the ACL, an API key, a setting and the user of the previous file."""
    file = one.log.with_name("cluster.toml")
    file.write_text(CONFIGURATION.replace("NAME", name))
    secrets = {"PASSWORD": "correct horse", "KEY": "magpie_" + hashlib.sha256(name.encode()).hexdigest()}
    one.ctl("apply", file, "--prune", "--yes", variables=secrets)
    other.ctl("diff", file, variables=secrets)


def quota(one: Node, other: Node, user: str) -> None:
    one.api.keep_history("quota/#", user_bytes_per_day=4096)
    message = {"topic": f"quota/{user}", "payload": "q" * 3000, "sender": user}
    one.api.call("POST", "/publish", message)
    other.api.call("POST", "/publish", message, status=507)
    heavy = [it["user"] for limit in other.api.get("/top")["limits"] if limit["name"] == "history_bytes" for it in limit["users"]]
    check(user in heavy, f"{other.name} lists {heavy} as heavy users, and not {user}")
    # This keeps the next user among the ten heaviest.
    one.api.call("DELETE", path("history-rules", "quota/#"), status=204)


def markers(one: Node, other: Node, user: str) -> None:
    """A private marker stays private, a mention counts, and a cleared chat is empty."""
    chat = f"chat/{user}"
    one.api.join([(user, chat)])
    read, mention = (one.api.publish(chat, mentions=[user]) for _ in range(2))
    one.api.call("PUT", marker_path(user, chat), {"read": read})
    one.api.join([(user, chat)], receipts=True)
    with contextlib.closing(device(other, user)) as client:
        receipts = ask(client, chat, readers=True)
    check(receipts.get("readers") == [], f"{other.name} shows a private marker: {receipts}")
    [before] = other.api.chats(user)["chats"]
    one.api.call("PUT", marker_path(user, chat), {"clear": mention})
    [after] = other.api.chats(user)["chats"]
    check((before["mentions"], after["newest"]) == (1, None), f"around a clear, {other.name} lists {before} and {after}")


def erasure(one: Node, other: Node, user: str) -> None:
    """The erasure of a user leaves a blank delete, and is announced in a chat that the user has left."""
    chat = f"chat/{user}"
    one.api.join([(user, chat)])
    deleted = one.api.publish(chat, "deleted", sender=user)
    one.api.publish(chat, "farewell", sender=user)
    with contextlib.closing(device(one, user, version=5)) as client:
        client.publish(chat, b"regret", packets.user_property("magpie-deletes", deleted))
    one.api.leave([(user, chat)])
    one.api.call("DELETE", f"/users/{user}/data?messages=true")
    notice = "user:" + hashlib.sha256(user.encode()).hexdigest()[:32]
    wait_until("the former chat has a notice", 60, lambda: notice in json.dumps(history(other.api, chat)), every=0.2)
    left = {(it.get("deletes"), it.get("sender"), it["payload"]) for it in history(other.api, chat)}
    check(left == {(deleted, None, ""), (None, None, "")}, f"after an erasure, {other.name} has {left}")


def wills(one: Node, other: Node, name: str) -> None:
    """A ban stops a will that is pending. The end of its session makes it due."""
    topic = f"chat/{name}"
    banned, allowed = f"{name}-banned", f"{name}-allowed"
    for client in (banned, allowed):
        delay = b"\x18" + (600).to_bytes(4)
        Client(one.mqtt, client, properties=packets.session_expiry(600), will=(topic, client, 1, False), will_properties=delay).close()
    one.ctl("ban", "add", f"client:{banned}")
    for client in (banned, allowed):
        other.api.call("DELETE", f"/sessions/{client}", status=204)
    wait_until("the allowed will is published", 60, lambda: allowed in payloads(other, topic), every=0.2)
    check(payloads(other, topic) == [allowed], f"{other.name} has the will of a banned client")


def takeover(one: Node, other: Node, name: str) -> None:
    """A clean session takes over from another."""
    with contextlib.closing(Client(one.mqtt, name)) as first, contextlib.closing(Client(other.mqtt, name)) as second:
        check(first.receive(packets.DISCONNECT).code == 0x8E and not second.connack.is_session_present, f"{other.name} has not taken over")
