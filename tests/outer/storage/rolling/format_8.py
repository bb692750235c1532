"""The features of data format 8 between neighbouring releases. Each check begins on one node, and ends on another."""

import contextlib
import hashlib
import itertools
import json
import time

import packets
from kit.api import path
from kit.chats import device, marker_path
from kit.cluster import Node
from kit.mqtt.blocking import Client
from report import check, wait_until
from storage.inspection import accepts_token, history, payloads
from storage.stored.format_8 import take_events

# Each check gets new users and topics.
NAMES = (f"eight{number}" for number in itertools.count())
SETTINGS = {"cluster.connection_events": True, "cluster.push_filters": "pushed/#", "cluster.push_payload_bytes": "200B", "cluster.push_delay": "100ms"}


def verify(one: Node, other: Node) -> None:
    for feature in (revocation, stored_qos0, push_events, texts, restrictions, identities, connection_events, share_groups):
        feature(one, other, next(NAMES))


def revocation(one: Node, other: Node, user: str) -> None:
    """A revocation closes a connection on the other node, and outlasts the erasure of its user."""
    issued_s = int(time.time())
    with contextlib.closing(device(other, user, version=5, claims={"iat": issued_s})) as client:
        revoked = one.api.call("DELETE", f"/users/{user}/tokens")
        check(revoked["closed"] == 1 and client.receive(packets.DISCONNECT).code == 0x87, f"{other.name} has not closed the connection: {revoked}")
    other.api.call("DELETE", f"/users/{user}/data")
    for node in (one, other):
        accepted = [it for it in (issued_s, revoked["valid_from_s"]) if accepts_token(node, user, it)]
        check(accepted == [revoked["valid_from_s"]], f"after {revoked}, {node.name} accepts the tokens of {accepted}")


def stored_qos0(one: Node, other: Node, name: str) -> None:
    """A retained QoS 0 message is delivered, stored and retained."""
    topic = f"readings/{name}"
    one.api.keep_history("readings/#", qos0=True)
    with contextlib.closing(Client(other.mqtt, f"{name}-live")) as live, contextlib.closing(Client(one.mqtt, name)) as sensor:
        live.subscribe(topic)
        sensor.send(packets.publish(topic, b"21.5", retain=True))
        check(live.receive(packets.PUBLISH).payload == b"21.5", f"{other.name} has not delivered the reading")
        wait_until("the reading is stored", 60, lambda: history(other.api, topic), every=0.1)
        live.subscribe(topic)
        retained = live.receive(packets.PUBLISH)
    stored = [(it["payload"], it["qos"], it["retain"]) for it in history(other.api, topic)]
    check(stored == [("21.5", 0, True)] and (retained.retain, retained.payload) == (True, b"21.5"), f"{other.name} has {stored} and {retained}")


def push_events(one: Node, other: Node, name: str) -> None:
    """A push event has a preview, and the erasure of its message withdraws it."""
    topic = f"pushed/{name}"
    one.api.keep_history("pushed/#")
    phone = Client(one.mqtt, name, 4, clean=False)
    phone.subscribe(topic, qos=1)
    phone.disconnect()
    with contextlib.closing(device(other, f"{name}-worker", claims={"acl": [{"action": "subscribe", "topic": "$events/#"}]})) as worker:
        worker.subscribe("$events/push/+", "$events/withdrawn/+", qos=1)
        message = one.api.publish(topic, "preview", sender="ann")
        event = take_events(worker, {("push", message)})["push", message]
        check((event["payload"], event["senders"], event["clients"]) == ("preview", {"ann": message}, {name: None}), f"{other.name} has sent {event}")
        one.ctl("erasure", "message", topic, message)
        take_events(worker, {("withdrawn", message)})


def texts(one: Node, other: Node, user: str) -> None:
    """A membership has two texts, and its changes have conditions. A chat list continues on the other node."""
    older, newer = (f"chat/{user}/{name}" for name in ("older", "newer"))
    one.api.join([(user, older), (user, newer)], data="first", **{"if": "absent"})
    one.api.publish(newer)
    other.api.join([(user, older)], data="ignored", **{"if": "absent"})
    other.api.join([(user, newer)], data=None, **{"if": "present"})
    one.api.call("PUT", marker_path(user, older), {"private": "pinned"})
    first = one.api.chats(user, limit=1)
    rows = [(it["topic"], it.get("data"), it.get("private")) for it in first["chats"] + other.api.chats(user, after=first["next"])["chats"]]
    check(rows == [(newer, None, None), (older, "first", "pinned")], f"{one.name} and {other.name} list {rows}")


def restrictions(one: Node, other: Node, bot: str) -> None:
    """A history rule refuses a retained message, and an exempt user exceeds its quota."""
    topic = f"restricted/{bot}"
    one.api.keep_history(topic, only_stored=True, user_bytes_per_day=4096)
    one.ctl("user", "add", bot, stdin="correct horse")
    one.ctl("user", "limits", bot, "--history-exempt")
    wait_until("the other node has the exemption", 60, lambda: "history_exempt" in other.api.attempt("GET", f"/users/{bot}").text, every=0.1)
    with contextlib.closing(Client(other.mqtt, bot, username=bot, password="correct horse")) as client:
        codes = [client.publish(topic, b"q" * 3000).code for _ in range(2)]
        client.send(packets.publish(topic, b"x", 1, retain=True))
        codes.append(client.receive(packets.PUBACK).code)
    check(codes == [0, 0, 0x87] and len(payloads(one, topic)) == 2, f"{other.name} has answered with {codes}")
    one.api.call("DELETE", path("history-rules", topic), status=204)


def identities(one: Node, other: Node, name: str) -> None:
    """A key is banned, and a user has no password."""
    ban = f"key:{hashlib.sha256(name.encode()).hexdigest()}"
    one.ctl("ban", "add", ban)
    one.ctl("user", "add", name, "--no-password")
    check(ban in json.dumps(other.api.get("/bans")) and other.api.get(f"/users/{name}")["no_password"], f"{other.name} lacks the ban or the user")


def connection_events(one: Node, other: Node, name: str) -> None:
    def ended() -> list[tuple[str, str]]:
        return [(it["node"], it["cause"]) for it in other.api.get(f"/clients/{name}/connections")["connections"]]

    one.api.keep_history("$events/connections/+")
    Client(one.mqtt, name).disconnect()
    wait_until("the connection has its event", 60, ended, every=0.1)
    check(ended() == [(one.name, "client")], f"{other.name} lists the connections {ended()}")


def share_groups(one: Node, other: Node, name: str) -> None:
    """`$queue/` joins a group, and an ordered group gets QoS 0 messages."""
    with contextlib.closing(Client(other.mqtt, name)) as worker, contextlib.closing(Client(one.mqtt, f"{name}-source")) as source:
        worker.subscribe(f"$queue/{name}/queue", f"$share/{name};magpie-order=topic/{name}/ordered", qos=1)
        for topic, qos in ((f"{name}/queue", 1), (f"{name}/ordered", 0)):
            source.send(packets.publish(topic, b"task", qos))
            check(worker.receive(packets.PUBLISH).topic == topic, f"the member on {other.name} lacks the message to {topic}")
