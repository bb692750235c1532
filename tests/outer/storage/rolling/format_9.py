"""The features of data format 9 between neighbouring releases. Each check begins on one node, and ends on another."""

import contextlib
import itertools
import json
import time

import packets
from kit import webhook
from kit.api import path
from kit.cluster import Node
from kit.mqtt.blocking import Client
from report import check, wait_until
from storage.inspection import accepts_token, history
from storage.stored.format_9 import TEMPLATE, counters, dead_letters, receipts, retained

# Each check gets new users and topics.
NAMES = (f"nine{number}" for number in itertools.count())


def verify(one: Node, other: Node) -> None:
    for feature in (receipt, loss_report, lifted_revocation, retained_order, template, timeline, closing, replication_factor):
        feature(one, other, next(NAMES))


def receipt(one: Node, other: Node, name: str) -> None:
    """A device acknowledges on the other node a command that was queued for it."""
    one.api.keep_history("$events/receipts/+")
    meter = Client(one.mqtt, name, 4, clean=False)
    meter.subscribe(f"commands/{name}", qos=1)
    meter.disconnect()
    command = one.api.publish(f"commands/{name}", receipt=True)
    with contextlib.closing(Client(other.mqtt, name, 4, clean=False)) as meter:
        meter.answer(meter.receive(packets.PUBLISH))
        wait_until("the command has its receipt", 60, lambda: receipts(one, name) == {command}, every=0.1)


def loss_report(one: Node, other: Node, name: str) -> None:
    """An ACL rule suspends a subscription that has a queued message, and the next CONNACK reports the loss."""
    topic, session = f"lossy/{name}", {"clean": False, "properties": packets.session_expiry(600)}
    client = Client(one.mqtt, name, **session)
    client.subscribe(topic, qos=1)
    client.disconnect()
    one.api.publish(topic)
    rule = one.ctl_json("acl", "add", "deny", "subscribe", topic, "--client", name)["id"]
    wait_until("the session is flagged", 60, lambda: other.api.get(f"/sessions/{name}").get("messages_lost"), every=0.1)
    with contextlib.closing(Client(other.mqtt, name, **session)) as client:
        check(client.connack.user_properties().get("magpie-lost") == "true", f"{other.name} has answered with {client.connack}")
    other.api.call("DELETE", f"/acl/{rule}")


def lifted_revocation(one: Node, other: Node, user: str) -> None:
    issued_s = one.api.call("DELETE", f"/users/{user}/tokens")["valid_from_s"] - 1
    check(not accepts_token(other, user, issued_s), f"{other.name} accepts a revoked token")
    other.ctl("user", "lift-revocation", user)
    wait_until("the first node accepts the token again", 60, lambda: accepts_token(one, user, issued_s), every=0.1)


def retained_order(one: Node, other: Node, name: str) -> None:
    """A retained QoS 0 message that answers another stays retained. Erasing its stored copy removes it."""
    topic = f"readings/{name}"
    one.api.keep_history("readings/#", qos0=True)
    with contextlib.closing(Client(other.mqtt, f"{name}-answering")) as answering, contextlib.closing(Client(one.mqtt, name)) as asking:
        answering.subscribe(topic)
        asking.send(packets.publish(topic, b"question", retain=True))
        answering.receive(packets.PUBLISH)
        answering.send(packets.publish(topic, b"answer", retain=True))
        wait_until("both messages are stored", 60, lambda: len(history(one.api, topic)) == 2, every=0.1)
    wait_until("the answer is retained", 60, lambda: retained(one, topic) == {topic: "answer"}, every=0.1)
    [answer] = (it["id"] for it in history(one.api, topic) if it["payload"] == "answer")
    one.ctl("erasure", "message", topic, answer)
    wait_until("the retained answer is erased", 60, lambda: not retained(other, topic), every=0.1)


def template(one: Node, other: Node, sink: str) -> None:
    """A sink renders one message, leaves out one, and fails on one. The erasure of that one reaches its dead letter."""
    topic, bodies = f"heat/{sink}", []
    one.api.keep_history("$events/dead-letters/+")
    with webhook.receiving(lambda body: bodies.append(body) or 204) as url:
        one.ctl("sink", "add", sink, "--filter", topic, "--url", url, *TEMPLATE)
        *_, failed = (other.api.publish(topic, text) for text in ('{"t": 20}', '{"t": 31}', "no JSON"))
        wait_until("the sink has counted the messages", 60, lambda: counters(other, sink) == (1, 1, 1), every=0.1)
        check([json.loads(it) for it in set(bodies) if it] == [{"part": sink, "heat": 31}], f"the sink has sent {bodies}")
        wait_until("the dead letter is published", 60, lambda: dead_letters(other, sink) == ["no JSON"], every=0.1)
        other.ctl("erasure", "message", topic, failed)
        wait_until("the dead letter is erased", 60, lambda: not dead_letters(one, sink), every=0.1)
        other.api.call("DELETE", path("sinks", sink), status=204)


def timeline(one: Node, other: Node, user: str) -> None:
    """A timeline continues on the other node."""
    topics = [f"chat/{user}/{number}" for number in range(3)]
    one.api.join((user, topic) for topic in topics)
    ids = []
    for topic in topics:
        ids.insert(0, one.api.publish(topic))
        # Posts of the same millisecond are ordered by their topics.
        time.sleep(0.05)
    first = one.api.get(f"/users/{user}/timeline", limit=1)
    found = [it["id"] for it in first["messages"] + other.api.get(f"/users/{user}/timeline", before=first["next"])["messages"]]
    check(found == ids, f"{one.name} and {other.name} list {found}, and not {ids}")


def closing(one: Node, other: Node, name: str) -> None:
    """The other node counts and closes a group."""
    group = f"chat/{name}"
    one.api.join((f"{name}-{number}", group) for number in range(12))
    before = other.api.get("/memberships/count", filter=group)["members"]
    other.ctl("membership", "close", group, "--yes")
    after = one.api.get("/memberships/count", filter=group)["members"]
    check((before, after) == (12, 0), f"the group had {before} members, and has {after} after its closing")


def replication_factor(one: Node, other: Node, _: str) -> None:
    """Three nodes keep their replicas with either factor."""
    for changing, reading, factor in ((one, other, 4), (other, one, 3)):
        changing.ctl("replication-factor", factor, "--yes")
        wait_until(f"{reading.name} has the factor {factor}", 60, lambda node=reading, factor=factor: node.api.get("/replication")["factor"] == factor)
