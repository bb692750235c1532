"""The features of data format 8 in a sample.

Most exist in two parts, as in `format_7.py`: "filed" has reached the checkpoints and files, and "logged" is in a log that the third node has
missed. The directories also have the nodes' budgets of memory, and their saved time, so each start begins with a clock hold.
"""

import contextlib
import json
import time
from collections.abc import Iterator
from pathlib import Path

import packets
from doors import Door
from kit import certificates, webhook
from kit.api import Json, path
from kit.chats import marker_path
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from report import check, wait_until
from storage.inspection import accepts_token, files_with, history, payloads
from storage.stored import format_7
from storage.stored.sample import DECADE_S, WILL_DELAY_S, device, mosquitto, persistent

FILE = "format-8.json"
PARTS = ("filed", "logged")
# A message with this delay or expiry interval outlasts the making of the sample.
SOON_S = 90
YEAR_S = 365 * 86_400
# The query of each revocation, by the beginning of its user's name. The longest name is stored as a digest.
REVOCATIONS = {
    "default": "",
    "decade": f"?for_s={DECADE_S}",
    "erased-default": "",
    "erased-decade": f"?for_s={DECADE_S}",
    "long" * 500: f"?for_s={DECADE_S}",
}
READINGS = ["20.5", "21.5", "retained 22.5"]
# The last levels of the topics that have a push event. Each has its own sender.
PUSHED = ("kept", "deleted", "erased", "erasable")
PUSH_WORKER = "push-worker"
SINK = "readings"
SIGNED, WILLS, EXPIRING = "guild/signed", "guild/signed-wills", "expiring"


def listen(cluster: Cluster) -> Door:
    """Adds listeners for client certificates before the start, and returns that of the first node."""
    door, *_ = cluster.listen("tls")
    cluster.configure({"tls_client_ca": door.ca, "auth.certificate_name": "cn"})
    return door


def make_rules(node: Node) -> None:
    """Makes the settings, the rules, and the sessions that get queued messages."""
    settings = {"cluster.connection_events": "true", "cluster.push_filters": '["pushed/#"]', "cluster.push_payload_bytes": "200B"}
    for name, value in settings.items():
        node.ctl("settings", "set", name, value)
    node.api.keep_history("$events/connections/+", DECADE_S)
    node.api.keep_history("readings/#", DECADE_S, qos0=True)
    node.api.keep_history("pushed/#", DECADE_S, edit_within_s=DECADE_S)
    node.api.keep_history("restricted", DECADE_S, only_stored=True, expiry_intervals_s=[DECADE_S])
    node.api.keep_history(EXPIRING, DECADE_S)
    node.ctl("acl", "add", "allow", "subscribe", "$events/#")
    with webhook.receiving(lambda _: 204) as url:
        node.ctl("sink", "add", SINK, "--filter", "readings/#", "--filter", "$events/push/+", "--url", url, "--qos0")
        node.ctl("sink", "pause", SINK)
    sessions = {PUSH_WORKER: ("$events/push/+", "$events/withdrawn/+"), "pushed": ("pushed/#",), "clerk": ("$queue/tasks",), "door": (EXPIRING,)}
    for name, filters in sessions.items():
        client = persistent(node, name, False)
        client.subscribe(*filters, qos=1)
        client.disconnect()


def make_part(node: Node, home: Path, door: Door, part: str) -> None:
    """Saves the ids and times that the release has assigned."""
    make_users(node, home, door, part)
    node.api.publish("tasks", part)
    assigned = {
        "revocations": make_revocations(node, part),
        "readings": make_readings(node, part),
        "pushed": make_push_events(node, part),
        "cursor": make_memberships(node, part),
    }
    format_7.save(home / FILE, {part: assigned})


def make_users(node: Node, home: Path, door: Door, part: str) -> None:
    """A bot exceeds its quota. A device without a password replaces an anonymous session, and its connection ends."""
    bot, valve = f"bot-{part}", f"valve-{part}"
    node.ctl("user", "add", bot, stdin="correct horse")
    node.ctl("user", "limits", bot, "--history-exempt")
    for _ in range(2):
        node.api.publish(f"quota/{bot}", format_7.LARGE, sender=bot)
    node.ctl("user", "add", valve, "--no-password")
    anonymous = persistent(node, valve, False)
    anonymous.subscribe("planted", qos=1)
    anonymous.disconnect()
    node.ctl("settings", "set", "auth.certificate_client_id", "true")
    client = Client(certificates.issue(home, valve).at(door), valve, 4, clean=False)
    client.subscribe("valves", qos=1)
    client.disconnect()
    node.ctl("settings", "unset", "auth.certificate_client_id")


def make_revocations(node: Node, part: str) -> Json:
    """Returns each user's revocation. One of the users has scheduled a message with the token."""
    with contextlib.closing(device(node, f"decade-{part}", version=5)) as client:
        puback = client.publish(f"$delayed/{YEAR_S}/birthday/{part}", b"congratulations")
        check(puback.code == 0, f"a scheduled message gets {puback}")
    revocations = {}
    for kind, query in REVOCATIONS.items():
        user = f"{kind}-{part}"
        revocations[user] = node.api.call("DELETE", path("users", user, "tokens") + query)
        if kind.startswith("erased"):
            node.api.call("DELETE", path("users", user, "data") + "?messages=true")
    return revocations


def make_readings(node: Node, part: str) -> list[str]:
    """Returns the ids of the stored copies. The last reading is retained."""
    topic = f"readings/{part}"
    with contextlib.closing(device(node, f"sensor-{part}", version=5)) as sensor:
        for reading in READINGS:
            sensor.send(packets.publish(topic, reading.encode(), retain=reading == READINGS[-1]))
        wait_until("the readings are stored", 60, lambda: payloads(node, topic) == READINGS, every=0.2)
    return [it["id"] for it in history(node.api, topic)]


def preview(part: str, name: str) -> str:
    return f"preview of {name}-{part}"


def make_push_events(node: Node, part: str) -> dict[str, str]:
    """Returns the ids of the messages. After their events, one is deleted, and the sender of another is erased."""
    with contextlib.closing(Client(node.mqtt, "observer")) as observer:
        observer.subscribe("$events/push/+", "$events/withdrawn/+")
        ids = {name: node.api.publish(f"pushed/{part}/{name}", preview(part, name), sender=f"{name}-{part}") for name in PUSHED}
        take_events(observer, {("push", it) for it in ids.values()})
        node.api.publish(f"pushed/{part}/deleted", "", sender=f"deleted-{part}", deletes=ids["deleted"])
        take_events(observer, {("withdrawn", ids["deleted"])})
    node.api.call("DELETE", f"/users/erased-{part}/data?messages=true")
    return ids


def take_events(client: Client, wanted: set[tuple[str, str]]) -> dict[tuple[str, str], Json]:
    """Returns the events by their kind and message id, as soon as the wanted ones are among them."""
    events = {}
    while not wanted <= events.keys():
        packet = client.receive(packets.PUBLISH, 60)
        if packet.qos:
            client.send(packets.acknowledge(packets.PUBACK, packet.packet_id))
        event = json.loads(packet.payload)
        events[packet.topic.split("/")[1], event["id"]] = event
    return events


def make_memberships(node: Node, part: str) -> str:
    """Returns the cursor of a chat list after its first row. The texts of the older chat are cleared by `clear_texts`."""
    user = f"tia-{part}"
    for name in ("cleared", "kept"):
        node.api.join([(user, f"texts/{name}")], data=f"{name} data of {user}", **{"if": "absent"})
        node.api.call("PUT", marker_path(user, f"texts/{name}"), {"private": f"{name} private of {user}"})
    return node.api.chats(user, limit=1)["next"]


def clear_texts(node: Node) -> None:
    """The texts of the part "filed" stay in the files of memberships."""
    for part in PARTS:
        node.api.join([(f"tia-{part}", "texts/cleared")], data=None, **{"if": "present"})
        node.api.call("PUT", marker_path(f"tia-{part}", "texts/cleared"), {"private": None})


@contextlib.contextmanager
def leaving_wills(node: Node, home: Path, door: Door) -> Iterator[None]:
    """Two keys each leave a scheduled message and a delayed will. After the block, one is banned. A message is also about to expire."""
    keys = {name: certificates.issue(home, name) for name in ("thief", "owner")}
    node.api.publish(EXPIRING, "expired", retain=True, expiry_s=SOON_S)
    for name, certificate in keys.items():
        will = {"will": (WILLS, name, 1, False), "will_properties": b"\x18" + WILL_DELAY_S.to_bytes(4)}
        with contextlib.closing(Client(certificate.at(door), name, properties=packets.session_expiry(600), **will)) as client:
            puback = client.publish(f"$delayed/{SOON_S}/{SIGNED}", name.encode())
            check(puback.code == 0, f"a scheduled message gets {puback}")
    yield
    ban = node.ctl_json("ban", "add", "--certificate", keys["thief"].file)["target"]
    due_ms = {it["topic"]: it["due_ms"] for it in node.api.get("/delayed")["messages"]}
    format_7.save(home / FILE, {"ban": ban, "due_ms": due_ms})


def check_stored(node: Node, home: Path, is_restored: bool) -> None:
    """Checks what can be read any number of times."""
    assigned = json.loads((home / FILE).read_text())
    for part in PARTS:
        check_users(node, part)
        check_revocations(node, assigned[part]["revocations"])
        check_readings(node, part, assigned[part]["readings"])
        check_memberships(node, part, None if is_restored else assigned[part]["cursor"])
    check_restrictions(node)
    check(assigned["ban"] in node.ctl("ban", "list").stdout, "the ban of a key is gone")
    check_schedule(node, assigned["due_ms"])


def check_users(node: Node, part: str) -> None:
    bot, valve = f"bot-{part}", f"valve-{part}"
    check(payloads(node, f"quota/{bot}") == [format_7.LARGE] * 2, f"{bot} has lost a message beyond the quota")
    check(node.api.get(f"/users/{bot}")["limits"] == {"history_exempt": True}, f"{bot} is no longer exempt")
    check(node.api.get(f"/users/{valve}")["no_password"], f"{valve} has a password")
    filters = [it["filter"] for it in node.api.get(f"/sessions/{valve}")["subscriptions"]]
    check(filters == ["valves"], f"the session that has replaced another has the subscriptions {filters}")
    ended = [(it["user"], it["cause"]) for it in node.api.get(f"/clients/{valve}/connections")["connections"]]
    check(ended == [(valve, "client"), (None, "client")], f"the connections of {valve} are {ended}")


def check_revocations(node: Node, revocations: Json) -> None:
    """A revocation without `for_s` is stored with a duration of 30 days, and must outlast them."""
    for user, revocation in revocations.items():
        check(accepts_token(node, user, revocation["valid_from_s"]), f"a new token of {user:.40} is refused")
        check(not accepts_token(node, user, revocation["valid_from_s"] - 1), f"a revoked token of {user:.40} is accepted")


def check_readings(node: Node, part: str, ids: list[str]) -> None:
    topic = f"readings/{part}"
    found = [(it["id"], it["payload"], it["qos"], it["retain"], it["sender"]) for it in history(node.api, topic)]
    expected = [(it, reading, 0, reading == READINGS[-1], f"sensor-{part}") for it, reading in zip(ids, READINGS, strict=True)]
    check(found == expected, f"the stored readings are {found}")
    check(mosquitto("sub", node, "-t", topic, "-C", "1", "-W", "30") == READINGS[-1:], "the retained reading has changed")


def check_memberships(node: Node, part: str, cursor: str | None) -> None:
    user = f"tia-{part}"
    texts = [(it["topic"], it.get("data"), it.get("private")) for it in node.api.chats(user)["chats"]]
    check(texts == [("texts/kept", f"kept data of {user}", f"kept private of {user}"), ("texts/cleared", None, None)], f"the texts are {texts}")
    if cursor:
        page = node.api.chats(user, after=cursor)
        check([it["topic"] for it in page["chats"]] == ["texts/cleared"], f"the chat list continues with {page}")


def check_restrictions(node: Node) -> None:
    with contextlib.closing(Client(node.mqtt, "restricted")) as client:
        for retain, expiry_s, code in ((True, DECADE_S, 0x87), (False, 60, 0x87), (False, DECADE_S, 0)):
            client.send(packets.publish("restricted", b"x", 1, retain=retain, properties=packets.message_expiry(expiry_s)))
            puback = client.receive(packets.PUBACK)
            check(puback.code == code, f"with RETAIN {retain} and an expiry interval of {expiry_s} s, a message gets {puback}")


def check_schedule(node: Node, due_ms: dict[str, int]) -> None:
    """A revocation leaves a scheduled message alone, and the ban of a key drops it when it is due."""
    def waiting() -> dict[str, int]:
        return {it["topic"]: it["due_ms"] for it in node.api.get("/delayed")["messages"]}

    wait_until("the owner's scheduled message is published", SOON_S + 60, lambda: SIGNED not in waiting() and payloads(node, SIGNED), every=0.5)
    check((found := payloads(node, SIGNED)) == ["owner"], f"the scheduled messages of these keys are published: {found}")
    for topic in (f"birthday/{part}" for part in PARTS):
        if time.time() + 600 < due_ms[topic] / 1000:
            check(waiting().get(topic) == due_ms[topic], f"the scheduled message to {topic} is no longer waiting")


def check_delivered(node: Node, home: Path) -> None:
    """Takes the queued messages and the backlog of the sink, and changes a revocation."""
    assigned = json.loads((home / FILE).read_text())
    tasks = mosquitto("sub", node, "-i", "clerk", "-c", "-q", "1", "-t", "none", "-C", len(PARTS), "-W", "60")
    check(sorted(tasks) == list(PARTS), f"the member of the $queue/ group received {tasks}")
    check_expired(node)
    check_cancellation(node, assigned["filed"]["revocations"], assigned["due_ms"])
    check_push_events(node, {part: assigned[part]["pushed"] for part in PARTS})
    bodies = []
    wanted = [*(it for part in PARTS for it in assigned[part]["readings"]), *(preview(part, "kept") for part in PARTS)]
    with webhook.receiving(lambda body: bodies.append(body) or 204) as url:
        node.ctl("sink", "set", SINK, "--url", url)
        node.ctl("sink", "resume", SINK)
        wait_until("the sink's readings and push events arrive", 60, lambda: all(it.encode() in b"".join(bodies) for it in wanted))
        node.ctl("sink", "pause", SINK)


def check_expired(node: Node) -> None:
    """The message had expired when the scheduled ones became due. Its queued or its retained copy would arrive before a new message."""
    with contextlib.closing(Client(node.mqtt, "door", 4, clean=False)) as door:
        door.send(packets.subscribe([EXPIRING], qos=1, version=4) + packets.publish(EXPIRING, b"new", 1, version=4))
        first = door.receive(packets.PUBLISH).payload
    check(first == b"new" and payloads(node, EXPIRING) == ["new"], "an expired message is served")


def check_cancellation(node: Node, revocations: Json, due_ms: dict[str, int]) -> None:
    """A revocation outlasts the erasure of its user, and a further one cancels a scheduled message."""
    node.api.call("DELETE", "/users/default-filed/data")
    check_revocations(node, revocations)
    revoked = node.api.call("DELETE", "/users/decade-filed/tokens?cancel_scheduled=true")
    if time.time() + 600 < due_ms["birthday/filed"] / 1000:
        check(revoked["scheduled"] == 1 and not node.api.get("/delayed", sender="decade-filed")["messages"], f"the revocation is {revoked}")


def check_flushed(node: Node) -> None:
    """A flush removes the texts that the release has cleared, but left on the disk."""
    for text in ("cleared data", "cleared private"):
        check(not (files := files_with(node.directory, text)), f"after a flush, {files} have the {text} text")


def check_push_events(node: Node, pushed: dict[str, dict[str, str]]) -> None:
    wanted = {event for ids in pushed.values() for event in (("push", ids["kept"]), ("withdrawn", ids["deleted"]))}
    with contextlib.closing(Client(node.mqtt, PUSH_WORKER, 4, clean=False)) as worker:
        events = take_events(worker, wanted)
    for part, ids in pushed.items():
        expected = {"payload": preview(part, "kept"), "senders": {f"kept-{part}": ids["kept"]}, "clients": {"pushed": None}}
        check((event := events["push", ids["kept"]]).items() >= expected.items(), f"the queued push event is {event}")


def check_wills(node: Node) -> None:
    """The will of the banned key began to wait before the other."""
    wait_until("the owner's will is published", 90, lambda: "owner" in payloads(node, WILLS), every=0.5)
    check((found := payloads(node, WILLS)) == ["owner"], f"the wills of these keys are published: {found}")
