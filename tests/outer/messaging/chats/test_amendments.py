"""What the simulation leaves out of edits, deletes and scheduled messages: refusals, forged properties, sinks, the list, QoS 0 and limits."""

import dataclasses
import json
import time
from typing import Any

import pytest

import packets
from kit import webhook
from kit.chats import device, take
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from kit.mqtt.decoding import Packet
from messaging.chats.publishing import WANTS_IDS, accepted, refused, set_window
from packets import user_property
from report import wait_until

pytestmark = pytest.mark.default


def disconnected(raw: Client, packet: bytes) -> Packet:
    raw.send(packet)
    return raw.receive(packets.DISCONNECT)


def connack(node: Node, **options: Any) -> str:
    try:
        device(node, "ann", "with-a-will", version=5, **options).close()
    except packets.Closed as error:
        return str(error)
    return "accepted"


def test_claims_from_before_the_rule_reach_no_page_queue_or_sink(cluster: Cluster) -> None:
    """A claim about a foreign id is an ordinary property until a rule enables edits. From then on, no receiver gets it."""
    node, topic, lasting = cluster.nodes[0], "chat/forged", packets.session_expiry(600)
    absent = device(node, "ben", "absent", version=5, properties=lasting)
    absent.subscribe(topic, qos=1)
    absent.close(in_order=True)
    original = node.api.publish(topic, sender="ann")
    node.api.call("POST", "/publish", {"topic": topic, "edits": original}, 409)
    accepted(device(node, "eve", version=5), topic, b"forged", user_property("magpie-edits", "foreign") + user_property("kept", "1"))

    def newest() -> Any:
        return node.api.get("/messages/chat%2Fforged")["messages"][0]

    assert ("edits" in newest(), newest()["user_properties"]) == (False, [["magpie-edits", "foreign"], ["kept", "1"]])
    set_window(node, 3600)
    assert ("edits" in newest(), newest()["user_properties"]) == (False, [["kept", "1"]])
    absent = device(node, "ben", "absent", version=5, clean=False, properties=lasting)
    _, forged = absent.expect(packets.PUBLISH), absent.expect(packets.PUBLISH)
    assert forged.endswith(b"forged") and b"kept" in forged and b"magpie-edits" not in forged, f"the queue had {forged!r}"

    events = []

    def receive(body: bytes) -> int:
        events.append(json.loads(body))
        return 204

    with webhook.receiving(receive) as url:
        node.api.call("POST", "/sinks/edits", {"url": url, "filters": [topic], "probe": False, "from": "all"}, 201)
        node.api.publish(topic, edits=original)
        wait_until("the sink has the edit", 20, lambda: len(events) == 3)
        node.api.publish(topic, deletes=original)
        wait_until("the sink has the delete", 20, lambda: len(events) == 4)
    assert [(it.get("edits"), it.get("deletes")) for it in events] == [(None, None), (None, None), (original, None), (None, original)]
    assert events[1]["userproperties"] == '[["kept","1"]]'


def test_edits_and_deletes_are_refused_repeated_or_needless(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    topic, ann = "chat/edits", device(second, "ann", version=5, properties=WANTS_IDS)
    set_window(second, 3600)
    own, others = accepted(ann, topic, b"mine"), first.api.publish(topic, sender="ben")
    for name in ("magpie-edits", "magpie-deletes"):
        claim = user_property(name, own)
        refused(ann.publish(topic, b"x", user_property(name, others)), 0x87, "only the authenticated sender")
        refused(ann.publish(topic, b"x", user_property(name, "7")), 0x83, "not a message id")
        refused(ann.publish(topic, b"x", claim + claim), 0x83, "only one")
        refused(ann.publish(f"$delayed/1/{topic}", b"x", claim), 0x83, "cannot be scheduled")
        refused(disconnected(device(first, "ann", "other", version=5), packets.publish(topic, properties=claim)), 0x83, "needs QoS 1 or 2")
        assert connack(second, will=(topic, b"x", 1, False), will_properties=claim) == "CONNACK 0x83"
    key = first.api.call("POST", "/api-keys", {"name": "publisher", "scope": "publish"}, 201)["key"]
    dataclasses.replace(first.api, token=key).call("POST", "/publish", {"topic": topic, "user_properties": {"magpie-deletes": own}}, 403)

    edit = user_property("magpie-edits", own) + user_property("magpie-key", "e")
    delete = user_property("magpie-deletes", own) + user_property("magpie-key", "d")
    ids = [accepted(ann, topic, b"better", edit), accepted(ann, topic, b"", delete)]
    assert [accepted(ann, topic, b"better", edit), accepted(ann, topic, b"", delete)] == ids
    assert accepted(ann, topic, b"", user_property("magpie-deletes", own)) == ""
    refused(ann.publish(topic, b"x", user_property("magpie-edits", own)), 0x87, "no message with this id")
    assert [(it["id"], it.get("deletes")) for it in first.api.get("/messages/chat%2Fedits")["messages"]] == [(ids[1], own), (others, None)]

    set_window(second, 1)
    old = accepted(ann, topic, b"old")
    time.sleep(1.1)
    refused(ann.publish(topic, b"x", user_property("magpie-deletes", old)), 0x87, "has passed")
    assert first.api.publish(topic, deletes=old) > old, "a backend is bound by the window"


def test_scheduled_messages_are_refused_limited_listed_and_cancelled(cluster: Cluster) -> None:
    first, second, third = cluster.nodes
    ann = device(first, "ann", version=5, properties=WANTS_IDS)
    for topic in ("$delayed/soon/a", "$delayed/-1/a", "$delayed/1.5/a", "$delayed//a", "$delayed/5", "$delayed/5/", "$delayed/5/$delayed/5/a"):
        refused(ann.publish(topic, b"x"), 0x90, "$delayed/SECONDS/TOPIC")
    for seconds in (3601, 10**30):
        refused(ann.publish(f"$delayed/{seconds}/a", b"x"), 0x90, "cluster.delay_max")
    refused(ann.publish("$delayed/1/$history/chat/a", b"x"), 0x90, "cannot be scheduled")
    assert ann.publish("$delayed/1/$SYS/a", b"x").code == 0x87
    refused(disconnected(device(first, "ann", "other", version=5), packets.publish("$delayed/x/a")), 0x90, "$delayed/SECONDS/TOPIC")
    assert connack(first, will=("$delayed/1/a", b"x", 1, False)) == "CONNACK 0x90"
    assert first.api.call("POST", "/publish", {"topic": "a", "delay_s": 3601}, 400)["field"] == "delay_s"

    ids = [accepted(ann, f"$delayed/{seconds}/later", b"x") for seconds in (300, 100, 200)]
    refused(ann.publish("$delayed/9/later", b"x"), 0x97, "cluster.user_delayed_max")
    spread = [second.api.publish(f"later/{number}", delay_s=400 + number) for number in range(20)]
    listed = [it["id"] for page in third.api.pages("/delayed", limit=4) for it in page["messages"]]
    assert listed == [ids[1], ids[2], ids[0], *spread]
    second.api.call("DELETE", f"/delayed/{ids[1]}", status=204)
    second.api.call("DELETE", f"/delayed/{ids[1]}", status=404)
    for query in ("sender=ann", "topic=later"):
        assert [it["id"] for it in third.api.get(f"/delayed?{query}")["messages"]] == [ids[2], ids[0]]
    first.api.call("DELETE", "/users/ann/data")
    assert third.api.get("/delayed?sender=ann")["messages"] == []


def test_due_messages_respect_qos_0_share_groups_and_bans(cluster: Cluster) -> None:
    """An MQTT 3.1.1 client schedules at QoS 0 between messages at QoS 1. A share group gets it too, and nobody gets those of banned users."""
    first, second, third = cluster.nodes
    readers = [device(node, "cy", name) for node, name in ((second, "reader"), (third, "worker"))]
    for reader, name in zip(readers, ("due", "$share/g/due"), strict=True):
        reader.subscribe(name)
    assert device(first, "mal", version=5).publish("$delayed/2/due", b"banned").code == 0
    first.api.publish("due", "banned too", sender="mal", delay_s=2)
    first.api.call("PUT", "/bans/user:mal", {})
    old, began = device(first, "dan"), time.monotonic()
    burst = [("$delayed/3/unseen", b"unseen", 1), ("$delayed/3/due", b"first", 0), ("$delayed/4/due", b"second", 1), ("$delayed/x/due", b"refused", 1)]
    old.send(b"".join(packets.publish(topic, payload, qos, number, version=4) for number, (topic, payload, qos) in enumerate(burst, 1)))
    assert [old.expect(packets.PUBACK) for _ in range(2)] == [b"\0\1", b"\0\3"]
    with pytest.raises(packets.Closed):
        old.expect(packets.PUBACK)
    for reader in readers:
        assert take(reader, "due") == b"first"
        assert time.monotonic() - began >= 3, "a message is early"
        assert take(reader, "due") == b"second"
    assert cluster.metric("magpie_delayed_due_total", result="denied") == 2
