"""The features of data format 9 in a sample.

Most exist in the two parts of `format_8.py`, "filed" and "logged". That module's revocations, push previews and retained readings are written in
this format too, and so are the weights in the partitions' limits. A sample has no mark of an unavailable partition, which needs more nodes than replicas.
"""

import contextlib
import json
import shutil
import time
from pathlib import Path

import packets
from doors import Door
from kit import certificates, programs, webhook
from kit.api import Json
from kit.cluster import Cluster, Node, free_ports, variables
from kit.mqtt.blocking import Client
from report import check, wait_until
from storage.inspection import accepts_token, history, payloads
from storage.stored import format_7, format_8
from storage.stored.format_8 import PARTS, SOON_S
from storage.stored.sample import DECADE_S, PARTITIONS, device, mosquitto, persistent

FILE = "format-9.json"
# The CA of the devices and its revocation list. Both are valid for a century.
CA, CRL = "devices-ca.pem", "devices-crl.pem"
CA_CONFIGURATION = """
[ca]
default_ca = own
[own]
database = index
certificate = ca.pem
private_key = ca.key
default_md = sha256
default_crl_days = 36500
"""
CERTIFIED = "guild/certified"
# Three nodes keep three replicas with either factor.
FACTORS = {"filed": 4, "logged": 5}
SINKS = {part: f"templated-{part}" for part in PARTS}
TEMPLATE = ("--where", "json.t > 30", "--body", '{"part": {{ levels[1] }}, "heat": {{ json.t }}}', "--sample", '{"t": 31}', "--sample-topic", "heat/sample")
FLOOD = 900
# It exceeds a lowered limit of retained messages, even with the reserve of light users.
OVERSIZED = b"o" * 400_000
WITHDRAWN = "pushed/queued"


def listen(cluster: Cluster) -> Door:
    """Gives the first node a listener for the devices' CA. The listener requires a login, so the removal of an ACL rule is guarded."""
    devices = cluster.home / "devices"
    devices.mkdir()
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-keyout", "ca.key"]
    usage = ["-addext", "basicConstraints=critical,CA:TRUE", "-addext", "keyUsage=critical,keyCertSign,cRLSign"]
    programs.run(["openssl", "req", "-x509", *key, *usage, "-days", 36500, "-subj", "/CN=devices", "-out", "ca.pem"], cwd=devices)
    shutil.copy(devices / "ca.pem", cluster.home / CA)
    door = Door(free_ports(1), "tls", cluster.home / "ca.pem")
    listener = {"listen": f"127.0.0.1:{int(door)}", "transport": "tls", "tls_client_ca": cluster.home / CA, "allow_anonymous": False}
    cluster.nodes[0].defaults |= variables({f"listeners.devices.{name}": value for name, value in listener.items()})
    cluster.configure({"cluster.qos0_buffer_bytes": "64KiB"})
    return door


def load_revocation_list(cluster: Cluster, home: Path) -> None:
    """Gives the nodes the sample's revocation list before their start, if it has one."""
    if (home / CRL).exists():
        cluster.listen("tls")
        cluster.configure({"tls_client_ca": home / CA, "tls_client_crl": home / CRL})


def end_revocation(node: Node, home: Path) -> None:
    """Leaves a lowest `iat` for all users. It must precede the other revocations, which would end too."""
    node.ctl("settings", "set", "auth.jwt_lifetime_max", "1s", "--yes")
    lowest_s = node.api.call("DELETE", "/users/ended/tokens")["valid_from_s"]
    # The node ends it within 5 s after the lifetime and the leeway, and reports that nowhere while the limit is set.
    time.sleep(15)
    node.ctl("settings", "unset", "auth.jwt_lifetime_max")
    wait_until("long-lived tokens are accepted again", 60, lambda: accepts_token(node, "ended", lowest_s), every=0.2)
    check_lowest_iat(node, lowest_s)
    format_7.save(home / FILE, {"lowest_iat_s": lowest_s})


def make_rules(node: Node) -> None:
    """The rule for `plain/#` has no edit window."""
    for topics in ("$events/receipts/+", "$events/dead-letters/+", "$events/push/+", "$events/withdrawn/+", "posts/#", "plain/#"):
        node.api.keep_history(topics, DECADE_S)
    # A gap applies to all topics of its rule in the partition.
    for part in PARTS:
        node.api.keep_history(f"overflow/{part}", DECADE_S, qos0=True)


def make_part(node: Node, home: Path, part: str) -> None:
    """Saves the ids and times that the release has assigned."""
    node.ctl("replication-factor", FACTORS[part])
    make_loss(node, part)
    make_closed_group(node, part)
    make_retained(node, part)
    assigned = {
        "lifted_s": make_lifted_revocation(node, part),
        "receipts": make_receipts(node, part),
        "dead_letters": make_sink(node, part),
        "timeline": make_timeline(node, part),
        "forged": make_forged_edit(node, part),
        "flooded": make_gap(node, part),
    }
    format_7.save(home / FILE, {part: assigned})
    if part == "filed":
        format_7.save(home / FILE, {"withdrawn": node.api.publish(WITHDRAWN, "withdrawn late", sender="ann")})


def make_loss(node: Node, part: str) -> None:
    """An ACL rule suspends a subscription that has a queued message, and is removed again."""
    name = f"lossy-{part}"
    client = persistent(node, name, False)
    client.subscribe(f"{name}/denied", f"{name}/allowed", qos=1)
    client.disconnect()
    for level in ("denied", "allowed"):
        node.api.publish(f"{name}/{level}", level)
    rule = node.ctl_json("acl", "add", "deny", "subscribe", f"{name}/denied", "--client", name)["id"]
    wait_until("the session is flagged", 60, lambda: node.api.get(f"/sessions/{name}").get("messages_lost"), every=0.2)
    node.api.call("DELETE", f"/acl/{rule}")


def make_closed_group(node: Node, part: str) -> None:
    """A group with members in all partitions is closed, and then gets a new member."""
    group = f"posts/closed/{part}"
    node.api.join((f"follower{number:02}", group) for number in range(24))
    node.ctl("membership", "close", group, "--yes")
    node.api.join([("newcomer", group)])


def make_retained(node: Node, part: str) -> None:
    """Stamped QoS 0 messages replace one retained message, and clear another. A third is removed, because its replacement exceeds the limit."""
    def retain(topic: str, payload: bytes) -> int:
        client.send(packets.publish(topic, payload, 1, retain=True))
        return client.receive(packets.PUBACK).code

    replaced, cleared, removed = (f"state/{part}/{name}" for name in ("replaced", "cleared", "removed"))
    with contextlib.closing(Client(node.mqtt, f"state-{part}")) as client:
        for topic, payload in ((replaced, b"old"), (cleared, b"old"), (replaced, b"new"), (cleared, b"")):
            client.send(packets.publish(topic, payload, retain=True))
        wait_until("the QoS 0 messages are retained", 60, lambda: retained(node, f"state/{part}/+") == {replaced: "new"}, every=0.2)
        node.ctl("settings", "set", "cluster.retained_bytes_max", "64KiB", "--yes")
        wait_until("the limit applies", 60, lambda: retain(removed, b"old") == 0 and retain(removed, OVERSIZED) == 0x97, every=1)
        client.send(packets.publish(removed, OVERSIZED, retain=True))
        wait_until("the outdated message is removed", 60, lambda: removed not in retained(node, removed), every=0.2)
        node.ctl("settings", "unset", "cluster.retained_bytes_max")


def retained(node: Node, topics: str) -> dict[str, str]:
    return {it["topic"]: it["payload"] for it in node.api.get("/retained", filter=topics, payloads="true")["messages"]}


def make_lifted_revocation(node: Node, part: str) -> int:
    """Returns the `iat` from which the revocation accepted tokens."""
    valid_from_s = node.api.call("DELETE", f"/users/lifted-{part}/tokens")["valid_from_s"]
    node.ctl("user", "lift-revocation", f"lifted-{part}")
    return valid_from_s


def make_receipts(node: Node, part: str) -> dict[str, str]:
    """Returns the ids of two commands that ask for a receipt. The device acknowledges the first, and is offline for the second."""
    name = f"meter-{part}"
    meter = persistent(node, name, False)
    meter.subscribe(f"commands/{name}", qos=1)
    acknowledged = node.api.publish(f"commands/{name}", "acknowledged", receipt=True)
    meter.answer(meter.receive(packets.PUBLISH))
    wait_until("the receipt is published", 60, lambda: receipts(node, name), every=0.2)
    meter.disconnect()
    return {"acknowledged": acknowledged, "queued": node.api.publish(f"commands/{name}", "queued", receipt=True)}


def receipts(node: Node, client: str) -> set[str]:
    """Returns the ids of the messages that the client has acknowledged."""
    return {json.loads(it)["id"] for it in payloads(node, f"$events/receipts/{client}")}


def make_sink(node: Node, part: str) -> dict[str, str]:
    """The sink delivers one message, leaves out one, and fails on two, whose ids this returns. One of those is erased, and two more are its backlog."""
    sink, topic = SINKS[part], f"heat/{part}"
    with webhook.receiving(lambda _: 204) as url:
        node.ctl("sink", "add", sink, "--filter", topic, "--url", url, *TEMPLATE)
        ids = {text: node.api.publish(topic, text) for text in ('{"t": 20}', '{"t": 31}', "erased", "erasable")}
        wait_until("the sink has counted the messages", 60, lambda: counters(node, sink) == (1, 1, 2), every=0.2)
        node.ctl("sink", "pause", sink)
    wait_until("the dead letters are published", 60, lambda: len(dead_letters(node, sink)) == 2, every=0.2)
    node.ctl("erasure", "message", topic, ids["erased"])
    for text in ('{"t": 21}', '{"t": 32}'):
        node.api.publish(topic, text)
    return {name: ids[name] for name in ("erased", "erasable")}


def counters(node: Node, sink: str) -> tuple[int, int, int]:
    [found] = (it for it in node.api.get("/sinks")["sinks"] if it["name"] == sink)
    return found["delivered"], found["filtered"], found["dead_letters"]


def dead_letters(node: Node, sink: str) -> list[str]:
    return payloads(node, f"$events/dead-letters/{sink}")


def make_timeline(node: Node, part: str) -> Json:
    """Returns the ids of the posts, newest first, and the cursor of the timeline after two of them."""
    user, authors = f"reader-{part}", [f"posts/{part}/{name}" for name in ("ann", "cem")]
    node.api.join((user, topic) for topic in authors)
    ids = []
    for topic in authors * 2:
        ids.insert(0, node.api.publish(topic))
        # Posts of the same millisecond are ordered by their topics.
        time.sleep(0.05)
    return {"ids": ids, "cursor": node.api.get(f"/users/{user}/timeline", limit=2)["next"]}


def make_forged_edit(node: Node, part: str) -> dict[str, str]:
    """A message claims to edit that of another user. Without an edit window, the release stores the property unverified."""
    topic = f"plain/{part}"
    original = node.api.publish(topic, "original", sender="ann")
    with contextlib.closing(device(node, "mallory", version=5)) as client:
        puback = client.publish(topic, b"forged", packets.user_property("magpie-edits", original))
    stored = history(node.api, topic)[-1]
    check(puback.code == 0 and original in json.dumps(stored), f"the forged edit gets {puback}, and history has {stored}")
    return {"original": original, "edit": stored["id"]}


def make_gap(node: Node, part: str) -> list[str]:
    """One read from the socket has more QoS 0 messages than the buffer holds. Returns the ids of the stored messages."""
    topic = f"overflow/{part}"
    node.api.publish(topic, "before")
    check(not node.api.messages(topic)["gap"], f"{topic} has a gap before the flood")
    with contextlib.closing(Client(node.mqtt, f"overflow-{part}")) as sensor:
        sensor.send(packets.publish(topic, b"x") * FLOOD)
        sensor.disconnect()
    # The next connection of a client follows the copies of its earlier one.
    with contextlib.closing(Client(node.mqtt, f"overflow-{part}")) as sensor:
        sensor.publish_fully(topic, b"after")
    ids = [it["id"] for it in history(node.api, topic)]
    check(len(ids) < FLOOD, "the buffer has not overflowed")
    check_gap(node, part, ids)
    return ids


def withdraw(node: Node, home: Path) -> None:
    """After a change of the push settings, the leader no longer knows the recipients, so the withdrawal passes through its queue."""
    message = json.loads((home / FILE).read_text())["withdrawn"]
    node.api.publish(WITHDRAWN, "", sender="ann", deletes=message)
    wait_until("the message is withdrawn", 60, lambda: message in events(node, "withdrawn"), every=0.2)


def events(node: Node, kind: str) -> dict[str, Json]:
    """Returns the newest push event or withdrawal of each message in history."""
    found = (json.loads(it) for number in range(PARTITIONS) for it in payloads(node, f"$events/{kind}/{number}"))
    return {event["id"]: event for event in found}


def schedule(home: Path, door: Door) -> None:
    """Two devices each schedule a message. The revocation list names one of their certificates, but these nodes do not load the list."""
    devices = home / "devices"
    issued = {name: certificates.issue(devices, name) for name in ("revoked", "valid")}
    (devices / "index").touch()
    (devices / "ca.cnf").write_text(CA_CONFIGURATION)
    for arguments in (("-revoke", issued["revoked"].file), ("-gencrl", "-out", home / CRL)):
        programs.run(["openssl", "ca", "-config", "ca.cnf", *arguments], cwd=devices)
    for name, certificate in issued.items():
        with contextlib.closing(Client(certificate.at(door), name)) as client:
            puback = client.publish(f"$delayed/{SOON_S}/{CERTIFIED}", name.encode())
            check(puback.code == 0, f"a scheduled message gets {puback}")


def check_stored(node: Node, home: Path, is_restored: bool) -> None:
    """Checks what can be read any number of times."""
    assigned = json.loads((home / FILE).read_text())
    check((factor := node.api.get("/replication")["factor"]) == FACTORS["logged"], f"the replication factor is {factor}")
    check("lossy" not in node.ctl("acl", "list").stdout, "a removed ACL rule is back")
    check_lowest_iat(node, assigned["lowest_iat_s"])
    for part in PARTS:
        check(accepts_token(node, f"lifted-{part}", assigned[part]["lifted_s"] - 1), f"the lifted revocation of the part {part} is back")
        check(node.api.get(f"/sessions/lossy-{part}").get("messages_lost"), f"lossy-{part} no longer reports its loss")
        check((found := receipts(node, f"meter-{part}")) == {assigned[part]["receipts"]["acknowledged"]}, f"the receipts are {found}")
        check((found := retained(node, f"state/{part}/+")) == {f"state/{part}/replaced": "new"}, f"the retained messages are {found}")
        check((found := counters(node, SINKS[part])) == (1, 1, 2), f"the counters of {SINKS[part]} are {found}")
        check((found := dead_letters(node, SINKS[part])) == ["erasable"], f"the dead letters are {found}")
        check_closed_group(node, part)
        check_timeline(node, part, is_restored, **assigned[part]["timeline"])
        check_forged_edit(node, part, **assigned[part]["forged"])
        check_gap(node, part, assigned[part]["flooded"])
    check_push_events(node, home, assigned["withdrawn"])
    check_schedule(node)


def check_lowest_iat(node: Node, lowest_s: int) -> None:
    accepted = [it for it in (lowest_s - 1, lowest_s) if accepts_token(node, "never-revoked", it)]
    check(accepted == [lowest_s], f"the lowest iat is {lowest_s}, but the tokens of {accepted} are accepted")


def check_closed_group(node: Node, part: str) -> None:
    group = f"posts/closed/{part}"
    members = [it["user"] for it in node.api.get("/memberships", filter=group)["memberships"]]
    count = node.api.get("/memberships/count", filter=group)["members"]
    check((members, count) == (["newcomer"], 1), f"the closed group has {count} members: {members}")


def check_timeline(node: Node, part: str, is_restored: bool, ids: list[str], cursor: str) -> None:
    route = f"/users/reader-{part}/timeline"
    check((found := [it["id"] for it in node.api.get(route)["messages"]]) == ids, f"the timeline has {found}")
    if not is_restored:
        check((found := [it["id"] for it in node.api.get(route, before=cursor)["messages"]]) == ids[2:], f"the timeline continues with {found}")


def check_forged_edit(node: Node, part: str, original: str, edit: str) -> None:
    found = [(it["id"], it["sender"], it["payload"]) for it in history(node.api, f"plain/{part}")]
    check(found == [(original, "ann", "original"), (edit, "mallory", "forged")], f"the topic with the forged edit has {found}")
    forged = history(node.api, f"plain/{part}")[-1]
    check(original not in json.dumps(forged), f"history still has the claim of the forged edit: {forged}")


def check_gap(node: Node, part: str, ids: list[str]) -> None:
    """The page ends before the gap that a restore adds."""
    topic = f"overflow/{part}"
    check([it["id"] for it in history(node.api, topic)] == ids, f"{topic} has other messages than the {len(ids)} that were stored")
    check(node.api.messages(topic, before=ids[-1], limit=1000)["gap"], f"the dropped QoS 0 messages have left no gap in {topic}")


def pushed_ids(home: Path, part: str) -> dict[str, str]:
    return json.loads((home / format_8.FILE).read_text())[part]["pushed"]


def check_push_events(node: Node, home: Path, withdrawn: str) -> None:
    """A delete and the erasure of a sender have reached the previews."""
    previews = {it.get("payload") for it in events(node, "push").values()}
    for part in PARTS:
        found = [name for name in format_8.PUSHED if format_8.preview(part, name) in previews]
        check(found == ["kept", "erasable"], f"these messages of the part {part} have a preview: {found}")
    event = events(node, "withdrawn").get(withdrawn)
    check(event and list(event["clients"]) == ["pushed"], f"the queued withdrawal is {event}")


def check_schedule(node: Node) -> None:
    """Only the stored certificate connects a scheduled message with the revocation list."""
    def is_published() -> bool:
        return not node.api.get("/delayed", topic=CERTIFIED)["messages"] and bool(payloads(node, CERTIFIED))

    wait_until("the valid certificate's message is published", SOON_S + 60, is_published, every=0.5)
    check((found := payloads(node, CERTIFIED)) == ["valid"], f"the scheduled messages of these certificates are published: {found}")


def check_delivered(node: Node, home: Path) -> None:
    """Takes the queued messages and the backlogs of the sinks, erases messages that have copies, and replaces retained ones."""
    assigned = json.loads((home / FILE).read_text())
    for part in PARTS:
        check_loss_report(node, part)
        check_queued_receipt(node, part, assigned[part]["receipts"])
        check_template(node, part)
        check_copies(node, home, part, assigned[part]["dead_letters"]["erasable"])
        check_stamps(node, part)


def check_loss_report(node: Node, part: str) -> None:
    """CONNACK reports the loss, and an acknowledgement clears the flag."""
    name = f"lossy-{part}"
    with contextlib.closing(Client(node.mqtt, name, clean=False, properties=packets.session_expiry(600))) as client:
        check(client.connack.user_properties().get("magpie-lost") == "true", f"{name} gets {client.connack}")
        while (packet := client.receive(packets.PUBLISH)).payload != b"allowed":
            client.answer(packet)
        client.answer(packet)
        wait_until("the flag is cleared", 60, lambda: not node.api.get(f"/sessions/{name}").get("messages_lost"), every=0.2)


def check_queued_receipt(node: Node, part: str, ids: dict[str, str]) -> None:
    name = f"meter-{part}"
    with contextlib.closing(Client(node.mqtt, name, 4, clean=False)) as meter:
        meter.answer(packet := meter.receive(packets.PUBLISH))
        check(packet.payload == b"queued", f"{name} has received {packet}")
        wait_until("the queued command has its receipt", 60, lambda: receipts(node, name) == set(ids.values()), every=0.2)


def check_template(node: Node, part: str) -> None:
    bodies = []
    with webhook.receiving(lambda body: bodies.append(body) or 204) as url:
        node.ctl("sink", "set", SINKS[part], "--url", url)
        node.ctl("sink", "resume", SINKS[part])
        wait_until("the sink has counted its backlog", 60, lambda: counters(node, SINKS[part]) == (2, 2, 2), every=0.2)
        node.ctl("sink", "pause", SINKS[part])
    lines = [json.loads(line) for line in set(b"\n".join(bodies).splitlines()) if line]
    check(lines == [{"part": part, "heat": 32}], f"the sink has sent {bodies}")


def check_copies(node: Node, home: Path, part: str, dead_letter: str) -> None:
    """New erasures reach the dead letter, the push preview and the retained QoS 0 message that the release has stored."""
    node.ctl("erasure", "message", f"heat/{part}", dead_letter)
    wait_until("the dead letter is erased", 60, lambda: not dead_letters(node, SINKS[part]), every=0.2)
    pushed = pushed_ids(home, part)["erasable"]
    node.ctl("erasure", "message", f"pushed/{part}/erasable", pushed)
    wait_until("the preview is erased", 60, lambda: "payload" not in events(node, "push").get(pushed, {}), every=0.2)
    topic = f"readings/{part}"
    node.ctl("erasure", "message", topic, history(node.api, topic)[-1]["id"])
    wait_until("the retained reading is erased", 60, lambda: not retained(node, topic), every=0.2)


def check_stamps(node: Node, part: str) -> None:
    """A new write is ordered after the stored ones."""
    expected = {f"state/{part}/{name}": "newest" for name in ("replaced", "cleared")}
    for topic, payload in expected.items():
        mosquitto("pub", node, "-r", "-t", topic, "-m", payload)
    wait_until("the new QoS 0 messages are retained", 60, lambda: retained(node, f"state/{part}/+") == expected, every=0.2)
