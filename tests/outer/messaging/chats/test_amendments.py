"""What the simulation leaves out of edits, deletes and scheduled messages: refusals, forged properties, sinks, the list, QoS 0 and limits."""

import http.server
import json
import threading
import time
from typing import Any

from lists import same
from rig import call, device, send, take

import packets
from kit.mqtt.blocking import Client
from kit.mqtt.decoding import Packet
from nodes import Cluster, Node
from nodes import http as get
from packets import user_property
from report import check, wait_until

SETTINGS = {"CLUSTER__DELAYED": "true", "CLUSTER__DELAY_MAX": "1h", "CLUSTER__USER_DELAYED_MAX": "3"}
WANTS_IDS = user_property("magpie-want", "id")


class Receiver(http.server.BaseHTTPRequestHandler):
    events: list[Any] = []  # noqa: RUF012

    def do_POST(self) -> None:
        self.events.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_: Any) -> None:
        pass


def set_window(node: Node, seconds: int) -> None:
    call(node, "PUT", "/history-rules/chat%2F%23", {"for_s": 86_400, "edit_within_s": seconds})


def accepted(raw: Client, topic: str, payload: bytes, properties: bytes = b"") -> str:
    answer = raw.publish(topic, payload, properties)
    same(answer.code, 0)
    return answer.user_properties().get("magpie-id", "")


def refused(answer: Packet, code: int, words: str) -> None:
    check(answer.code == code and words in answer.reason(), f"{answer} in place of {code:#x} {words}")


def disconnected(raw: Client, packet: bytes) -> Packet:
    raw.send(packet)
    return raw.receive(packets.DISCONNECT)


def connack(node: Node, **options: Any) -> str:
    try:
        device(node, "ann", "with-a-will", version=5, **options).close()
    except packets.Closed as error:
        return str(error)
    return "accepted"


def unverified(cluster: Cluster) -> None:
    """The properties are ordinary ones until a rule enables edits. From then on, no receiver gets those that were never verified."""
    node, topic, lasting = cluster.nodes[0], "chat/forged", packets.session_expiry(600)
    absent = device(node, "ben", "absent", version=5, properties=lasting)
    absent.subscribe(topic, qos=1)
    absent.close(in_order=True)
    original = send(node, topic, sender="ann")
    call(node, "POST", "/publish", {"topic": topic, "edits": original}, 409)
    accepted(device(node, "eve", version=5), topic, b"forged", user_property("magpie-edits", original) + user_property("kept", "1"))

    def newest() -> Any:
        return call(node, "GET", "/messages/chat%2Fforged")["messages"][0]

    same(("edits" in newest(), newest()["user_properties"]), (False, [["magpie-edits", original], ["kept", "1"]]))
    set_window(node, 3600)
    same(("edits" in newest(), newest()["user_properties"]), (False, [["kept", "1"]]))
    absent = device(node, "ben", "absent", version=5, clean=False, properties=lasting)
    _, forged = absent.expect(packets.PUBLISH), absent.expect(packets.PUBLISH)
    check(forged.endswith(b"forged") and b"kept" in forged and b"magpie-edits" not in forged, f"the queue had {forged!r}")

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as receiver:
        threading.Thread(target=receiver.serve_forever, daemon=True).start()
        call(node, "POST", "/sinks/edits", {"url": f"http://127.0.0.1:{receiver.server_port}/", "filters": [topic], "probe": False, "from": "all"}, 201)
        send(node, topic, edits=original)
        wait_until("the sink has the edit", 20, lambda: len(Receiver.events) == 3)
        send(node, topic, deletes=original)
        wait_until("the sink has the delete", 20, lambda: len(Receiver.events) == 4)
        receiver.shutdown()
    same([(it.get("edits"), it.get("deletes")) for it in Receiver.events], [(None, None), (None, None), (original, None), (None, original)])
    same(Receiver.events[1]["userproperties"], '[["kept","1"]]')


def refusals(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    topic, ann = "chat/edits", device(second, "ann", version=5, properties=WANTS_IDS)
    set_window(second, 3600)
    own, others = accepted(ann, topic, b"mine"), send(first, topic, sender="ben")
    for name in ("magpie-edits", "magpie-deletes"):
        claim = user_property(name, own)
        refused(ann.publish(topic, b"x", user_property(name, others)), 0x87, "only the authenticated sender")
        refused(ann.publish(topic, b"x", user_property(name, "7")), 0x83, "not a message id")
        refused(ann.publish(topic, b"x", claim + claim), 0x83, "only one")
        refused(ann.publish(f"$delayed/1/{topic}", b"x", claim), 0x83, "cannot be scheduled")
        refused(disconnected(device(first, "ann", "other", version=5), packets.publish(topic, properties=claim)), 0x83, "needs QoS 1 or 2")
        same(connack(second, will=(topic, b"x", 1, False), will_properties=claim), "CONNACK 0x83")
    key = call(first, "POST", "/api-keys", {"name": "publisher", "scope": "publish"}, 201)["key"]
    token, first.token = first.token, key
    try:
        call(first, "POST", "/publish", {"topic": topic, "user_properties": {"magpie-deletes": own}}, 403)
    finally:
        first.token = token

    edit = user_property("magpie-edits", own) + user_property("magpie-key", "e")
    delete = user_property("magpie-deletes", own) + user_property("magpie-key", "d")
    ids = [accepted(ann, topic, b"better", edit), accepted(ann, topic, b"", delete)]
    same([accepted(ann, topic, b"better", edit), accepted(ann, topic, b"", delete)], ids)
    same(accepted(ann, topic, b"", user_property("magpie-deletes", own)), "")
    refused(ann.publish(topic, b"x", user_property("magpie-edits", own)), 0x87, "no message with this id")
    same([(it["id"], it.get("deletes")) for it in call(first, "GET", "/messages/chat%2Fedits")["messages"]], [(ids[1], own), (others, None)])

    set_window(second, 1)
    old = accepted(ann, topic, b"old")
    time.sleep(1.1)
    refused(ann.publish(topic, b"x", user_property("magpie-deletes", old)), 0x87, "has passed")
    check(send(first, topic, deletes=old) > old, "a backend is bound by the window")


def schedule(cluster: Cluster) -> None:
    first, second, third = cluster.nodes
    ann = device(first, "ann", version=5, properties=WANTS_IDS)
    for topic in ("$delayed/soon/a", "$delayed/-1/a", "$delayed/1.5/a", "$delayed//a", "$delayed/5", "$delayed/5/", "$delayed/5/$delayed/5/a"):
        refused(ann.publish(topic, b"x"), 0x90, "$delayed/SECONDS/TOPIC")
    for seconds in (3601, 10**30):
        refused(ann.publish(f"$delayed/{seconds}/a", b"x"), 0x90, "cluster.delay_max")
    refused(ann.publish("$delayed/1/$history/chat/a", b"x"), 0x90, "cannot be scheduled")
    same(ann.publish("$delayed/1/$SYS/a", b"x").code, 0x87)
    refused(disconnected(device(first, "ann", "other", version=5), packets.publish("$delayed/x/a")), 0x90, "$delayed/SECONDS/TOPIC")
    same(connack(first, will=("$delayed/1/a", b"x", 1, False)), "CONNACK 0x90")
    same(call(first, "POST", "/publish", {"topic": "a", "delay_s": 3601}, 400)["field"], "delay_s")

    ids = [accepted(ann, f"$delayed/{seconds}/later", b"x") for seconds in (300, 100, 200)]
    refused(ann.publish("$delayed/9/later", b"x"), 0x97, "cluster.user_delayed_max")
    spread = [send(second, f"later/{number}", delay_s=400 + number) for number in range(20)]
    listed, after = [], ""
    while after is not None:
        page = call(third, "GET", "/delayed?limit=4" + (after and f"&after={after}"))
        listed, after = listed + [it["id"] for it in page["messages"]], page["next"]
    same(listed, [ids[1], ids[2], ids[0], *spread])
    call(second, "DELETE", f"/delayed/{ids[1]}", status=204)
    call(second, "DELETE", f"/delayed/{ids[1]}", status=404)
    for query in ("sender=ann", "topic=later"):
        same([it["id"] for it in call(third, "GET", f"/delayed?{query}")["messages"]], [ids[2], ids[0]])
    call(first, "DELETE", "/users/ann/data")
    same(call(third, "GET", "/delayed?sender=ann")["messages"], [])


def when_due(cluster: Cluster) -> None:
    """An MQTT 3.1.1 client schedules at QoS 0 between messages at QoS 1. A share group gets it too, and nobody gets those of banned users."""
    first, second, third = cluster.nodes
    readers = [device(node, "cy", name) for node, name in ((second, "reader"), (third, "worker"))]
    for reader, name in zip(readers, ("due", "$share/g/due"), strict=True):
        reader.subscribe(name)
    same(device(first, "mal", version=5).publish("$delayed/2/due", b"banned").code, 0)
    send(first, "due", "banned too", sender="mal", delay_s=2)
    call(first, "PUT", "/bans/user:mal", {})
    old, began = device(first, "dan"), time.monotonic()
    burst = [("$delayed/x/due", b"dropped", 1), ("$delayed/3/due", b"first", 0), ("$delayed/4/due", b"second", 1)]
    old.send(b"".join(packets.publish(topic, payload, qos, number, version=4) for number, (topic, payload, qos) in enumerate(burst, 1)))
    same([old.expect(packets.PUBACK) for _ in range(2)], [b"\0\1", b"\0\3"])
    for reader in readers:
        same(take(reader, "due"), b"first")
        check(time.monotonic() - began >= 3, "a message is early")
        same(take(reader, "due"), b"second")
    counts = [line.split()[-1] for node in cluster.nodes for line in get(node.http, "/metrics")[1].splitlines() if line.startswith("magpie_delayed_due_total") and "denied" in line]
    same(sum(map(int, counts)), 2)


CASES = {
    "claims from before the rule reach no page, queue or sink": unverified,
    "edits and deletes that are refused, repeated or needless": refusals,
    "scheduled messages are refused, limited, listed and cancelled": schedule,
    "due messages: QoS 0, share groups and bans": when_due,
}
