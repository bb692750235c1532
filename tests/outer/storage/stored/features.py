"""The features of data formats 4 to 6 in a sample.

Data format 4: history, an erasure, a membership, a sink's backlog, an API key and a very long topic.
Data format 5: a chat with a marker, a mute and receipts; an edit and a delete; expiring and scheduled messages; payload files; ACL rules for prefixes; the
record of erasures; a bridge's backlog; client ids in a sink's backlog; and an incremental backup with its API key.
Data format 6: pages of memberships and their directory; the `sync` of a chat list; the notice of an erasure; a deferred erasure; the directory of
history files; the id of a scheduled message that is published; and a sink's rate.
"""

import contextlib
import json
import random
import time
from dataclasses import replace

import packets
from kit import webhook
from kit.chats import marker_path
from kit.cluster import Cluster
from kit.mqtt.background import Recorder
from kit.mqtt.blocking import Client
from report import check, wait_until
from storage.inspection import history, payloads
from storage.stored import format_7, format_8, format_9
from storage.stored.sample import DECADE_S, mosquitto

TOPIC = "groups/42"
# The first ones are in history files, and the last ones only in the log.
FLUSHED = [f"flushed {number}" for number in range(6)]
LOGGED = [f"logged {number}" for number in range(3)]
ERASED = FLUSHED[2]
KEPT = [text for text in FLUSHED + LOGGED if text != ERASED]
BEN = ("-u", "ben", "-P", "battery staple")
# Stored under a shortened key from data format 5 on.
LONG_TOPIC = "long/" + "t" * 56_000
LONG_PAYLOAD = "p" * 100_000
CHAT, LATER = "groups/chat", "groups/later"
CEM = {"username": "cem", "password": "tr0ub4dor and 3"}
MUTED_UNTIL_MS = 4_000_000_000_000
# The ids and times that the release has assigned.
FORMAT_5, FORMAT_6 = "format-5.json", "format-6.json"
# More memberships than fit into one page, and members in every partition.
ROOMS = [f"rooms/{number:03}/{'r' * 50}" for number in range(80)]
CROWD = [f"user{number:02}" for number in range(24)]
ANNOUNCED, DELAYED = "news/announced", "news/delayed"
AGED = "aged"
# Each has its own history file: the 8 newest files get no directory, and a directory needs 8.
AGED_TEXTS = [f"aged {number} {random.Random(0).randbytes(1500).hex()}" for number in range(17)]
# Erased with its sender, but still in an old history file.
DEFERRED = "deferred erasure"
SINK_RATE = 500


@contextlib.contextmanager
def other_broker(magpie):
    """Yields the URL for a bridge, and the list of the messages that arrive there."""
    with Cluster(magpie, 1, settings={"partitions": 1}) as other, contextlib.closing(Recorder("reader", other.nodes[0], is_persistent=True)) as reader:
        reader.subscribe(["#"])
        yield f"mqtt://127.0.0.1:{other.nodes[0].mqtt}", reader.got


def make(node, home):
    node.ctl("history", "set", "groups/#", "--for", "3650d", "--edit-within", "1h")
    (home / "api_key").write_text(node.ctl("api-key", "add", "backend", "--scope", "backend").stdout.strip())
    node.ctl("user", "add", "ben", stdin=BEN[-1])
    mosquitto("sub", node, "-q", "1", "-i", "member", "-c", *BEN, "-t", "none", "-E")
    node.ctl("membership", "add", "ben", TOPIC)
    with webhook.receiving(lambda _: 204) as url:
        node.ctl("sink", "add", "archive", "--filter", TOPIC, "--url", url, "--content-type", "json", "--pause-senders", format_7.PAUSE_SENDERS)
        node.ctl("sink", "pause", "archive")
    with other_broker(node.magpie) as (url, _):
        node.ctl("sink", "add", "bridge", "--filter", TOPIC, "--url", url, "--topic-prefix", "site", "--rate", str(SINK_RATE))
        node.ctl("sink", "pause", "bridge")
    ids = make_chat(node)
    make_aged(node)
    (home / FORMAT_6).write_text(json.dumps(make_news(node)))
    format_7.make_guild(node, home, "filed")
    mosquitto("pub", node, "-q", "1", "-r", "-t", LONG_TOPIC, "-m", LONG_PAYLOAD)
    for text in FLUSHED:
        mosquitto("pub", node, "-q", "1", "-i", "author", "-t", TOPIC, "-m", text)
    # The full backup still has the message that is erased next.
    (home / "chain").mkdir()
    node.ctl("backup", home / "chain", "--per-partition")
    (erased,) = [message["id"] for message in history(node.api, TOPIC) if message["payload"] == ERASED]
    node.ctl("erasure", "message", TOPIC, erased)
    node.ctl("erasure", "flush")
    defer_erasure(node)
    for text in LOGGED:
        mosquitto("pub", node, "-q", "1", "-i", "author", "-t", TOPIC, "-m", text)
    check(any(FLUSHED[0].encode() in file.read_bytes() for file in node.directory.glob("payloads/*")), "no payload file has the queued messages")
    for flag in ("--user-prefix", "--client-prefix"):
        node.ctl("acl", "add", "deny", "subscribe", flag.strip("-"), flag, "ce")
    node.ctl("api-key", "add", "job", "--scope", "backup")
    for text, delay_s in (("soon", 60), ("next year", 365 * 86_400)):
        node.api.publish(LATER, text, delay_s=delay_s)
    due_ms = {it["payload"]: it["due_ms"] for it in node.api.get("/delayed", topic=LATER)["messages"]}
    (home / FORMAT_5).write_text(json.dumps({"ids": {**ids, "erased": erased}, "due_ms": due_ms}))


def make_chat(node):
    """Returns the ids of its messages by payload."""
    ids = {}

    def send(text, **fields):
        ids[text] = node.api.publish(CHAT, text, sender="ann", **fields)

    node.ctl("user", "add", "cem", stdin=CEM["password"])
    node.api.call("POST", "/memberships", {"add": [{"user": "cem", "filter": CHAT, "receipts": True}]})
    send("read")
    send("deleted")
    send("unread", expiry_s=DECADE_S)
    send("edit", edits=ids["unread"])
    send("delete", deletes=ids["deleted"])
    node.api.call("PUT", marker_path("cem", CHAT), {"read": ids["read"], "muted_until_ms": MUTED_UNTIL_MS})
    return ids


def make_aged(node):
    """The rule's size is too small for its files to be merged."""
    node.ctl("history", "set", AGED, "--for", "3650d", "--bytes", "1MiB")
    node.api.publish(AGED, DEFERRED, sender="eve")
    for text in AGED_TEXTS:
        node.api.publish(AGED, text)
        node.ctl("erasure", "flush")
    wait_until("history has a directory", 60, lambda: any(node.directory.rglob("*.directory")))


def defer_erasure(node):
    """With this deadline, history is old after 2 s."""
    node.ctl("settings", "set", "cluster.erase_within", "2s")
    node.api.call("DELETE", "/users/eve/data?messages=true")
    wait_until("the erasure is deferred", 60, lambda: {it["only_old_history"] for it in node.api.get("/erasures")["partitions"]} == {True}, every=0.5)
    node.ctl("settings", "unset", "cluster.erase_within")


def is_deferred_on_disk(node):
    return any(DEFERRED.encode() in file.read_bytes() for file in node.directory.glob("history/**/*.run"))


def make_news(node):
    """Returns the ids and the `sync` that the release has assigned."""
    node.ctl("history", "set", "news/#", "--for", "3650d", "--edit-within", "3650d", "--announce-erasures")
    memberships = [*(("dan", it) for it in (*ROOMS, ANNOUNCED)), *((it, ROOMS[0]) for it in CROWD)]
    node.api.call("POST", "/memberships", {"add": [{"user": user, "filter": topic} for user, topic in memberships]})
    sync = node.api.chats("dan")["sync"]
    node.api.call("PUT", marker_path("dan", ROOMS[-1]), {"muted_until_ms": MUTED_UNTIL_MS})
    announced = node.api.publish(ANNOUNCED, "withdrawn")
    node.ctl("erasure", "message", ANNOUNCED, announced)
    scheduled = node.api.publish(DELAYED, "due", sender="dan", delay_s=1)
    wait_until("the scheduled message is published", 60, lambda: history(node.api, DELAYED), every=0.5)
    return {"sync": sync, "announced": announced, "scheduled": scheduled}


def check_stored(node, home, is_restored=False):
    """Checks what can be read any number of times."""
    kept = [message["payload"] for message in history(replace(node.api, token=(home / "api_key").read_text()), TOPIC)]
    check(kept == KEPT, f"the history is {kept}")
    retained = mosquitto("sub", node, "-q", "1", "-t", "long/#", "-v", "-C", "1", "-W", "30")
    check(retained == [f"{LONG_TOPIC} {LONG_PAYLOAD}"], "the retained message with a long topic has changed")
    if (home / FORMAT_5).exists():
        assigned = json.loads((home / FORMAT_5).read_text())
        check_chat(node, assigned["ids"])
        check_access(node)
        check_schedule(node, assigned["due_ms"])
        erased = {it.get("id") for it in json.loads(node.ctl("erasure", "export").stdout)["erasures"]}
        check({assigned["ids"]["erased"], assigned["ids"]["deleted"]} <= erased, f"the record of erasures has {erased}")
    if (home / FORMAT_6).exists():
        assigned = json.loads((home / FORMAT_6).read_text())
        check_memberships(node, assigned["sync"], is_restored)
        check_erasures(node, assigned["announced"])
        rates = {it["name"]: it["rate"] for it in node.api.get("/sinks")["sinks"] if it["name"] not in (format_8.SINK, *format_9.SINKS.values())}
        check(rates == {"archive": None, "bridge": SINK_RATE}, f"the rates of the sinks are {rates}")
    if (home / format_7.FILE).exists():
        format_7.check_stored(node, home, is_restored)
    if (home / format_8.FILE).exists():
        format_8.check_stored(node, home, is_restored)
    if (home / format_9.FILE).exists():
        format_9.check_stored(node, home, is_restored)


def check_memberships(node, sync, is_restored):
    members = [it["user"] for it in node.api.get("/memberships", filter=ROOMS[0])["memberships"]]
    check(sorted(members) == ["dan", *CROWD], f"the members are {members}")
    chats = sorted(it["topic"] for it in node.api.chats("dan")["chats"])
    check(chats == [ANNOUNCED, *ROOMS], f"the chats are {chats}")
    page = node.api.chats("dan", since=sync)
    changes = page.get("reset", False), sorted(it["topic"] for it in page["chats"])
    check(changes == (is_restored, chats if is_restored else [ANNOUNCED, ROOMS[-1]]), f"the reset and the changed chats are {changes}")


def check_erasures(node, announced):
    rules = [it["filter"] for it in node.api.get("/history-rules")["rules"] if it["announce_erasures"] and it["filter"] != "guild/#"]
    check(rules == ["news/#"], f"these rules announce erasures: {rules}")
    notices = history(node.api, ANNOUNCED)
    check(len(notices) == 1 and f"message:{announced}" in json.dumps(notices), f"the notices are {notices}")
    aged = payloads(node, AGED)
    check(aged == AGED_TEXTS, f"the old history is {[it[:8] for it in aged]}")


def check_delete_of_scheduled(node, home):
    """A published message still has the id under which it was scheduled."""
    [published] = history(node.api, DELAYED)
    scheduled = json.loads((home / FORMAT_6).read_text())["scheduled"]
    node.api.publish(DELAYED, "", sender="dan", deletes=scheduled)
    left = history(node.api, DELAYED)
    check([it.get("deletes") for it in left] == [published["id"]], f"the delete of a scheduled message leaves {left}")


def check_chat(node, ids):
    found = [(it["payload"], it.get("edits"), it.get("deletes"), "expiry_s" in it) for it in history(node.api, CHAT)]
    expected = [("read", None, None, False), ("unread", None, None, True), ("edit", ids["unread"], None, True), ("delete", None, ids["deleted"], False)]
    check(found == expected, f"the chat has {found}")
    [row] = node.api.chats("cem")["chats"]
    found = row["read"], row["unread"], row["newest"]["id"], row["newest_edit"]["id"], row["muted_until_ms"]
    check(found == (ids["read"], 1, ids["unread"], ids["edit"], MUTED_UNTIL_MS), f"the chat list has {row}")
    with contextlib.closing(Client(node.mqtt, "tablet", **CEM)) as client:
        client.send(packets.publish(f"$chats/{CHAT}", b'{"readers": true}'))
        response = json.loads(client.receive(packets.PUBLISH).payload)
    check(response.get("readers") == [{"user": "cem", "read": ids["read"]}], f"the receipts are {response}")


def check_access(node):
    for name, login, expected in (("laptop", CEM, b"\x87\0"), ("cellar", {}, b"\0\x87")):
        with contextlib.closing(Client(node.mqtt, name, **login)) as client:
            client.send(packets.subscribe(["user-prefix", "client-prefix"]))
            codes = client.receive(packets.SUBACK).payload
        check(codes == expected, f"the ACL rules for prefixes give {name} the SUBACK {codes.hex()}")
    scopes = {it["name"]: it["scope"] for it in node.api.get("/api-keys")["keys"]}
    check(scopes == {"backend": "backend", "job": "backup"}, f"the API keys are {scopes}")


def check_schedule(node, due_ms):
    """The sample ages, so the date decides which messages are due."""
    def is_on_time():
        future = {text: at for text, at in due_ms.items() if at > time.time() * 1000}
        waiting = {it["payload"]: it["due_ms"] for it in node.api.get("/delayed", topic=LATER)["messages"]}
        return waiting == future and payloads(node, LATER) == [text for text in due_ms if text not in future]

    wait_until("each scheduled message waits for its time, or is published once", 60, is_on_time, every=0.5)


def check_marker(node):
    """A membership of format 4 becomes a chat, although its history files have no filter of their topics."""
    ids = [message["id"] for message in history(node.api, TOPIC)]
    for marked in (0, 1, len(ids) - 1):
        if marked:
            node.api.call("PUT", marker_path("ben", TOPIC), {"read": ids[marked - 1]})
        [row] = node.api.chats("ben")["chats"]
        check((row["unread"], row["newest"]["id"]) == (len(ids) - marked, ids[-1]), f"{marked} of {len(ids)} are read: {row}")


def check_delivered(node, home):
    """Takes the member's queued messages and the backlogs of the sinks, and deletes a message."""
    if (home / FORMAT_6).exists():
        check_delete_of_scheduled(node, home)
    if (home / format_8.FILE).exists():
        format_8.check_delivered(node, home)
    if (home / format_9.FILE).exists():
        format_9.check_delivered(node, home)
    queued = mosquitto("sub", node, "-q", "1", "-i", "member", "-c", *BEN, "-t", "none", "-C", str(len(KEPT)), "-W", "60")
    check(queued == KEPT, f"the member received {queued}")
    bodies = []
    with webhook.receiving(lambda body: bodies.append(body) or 204) as url:
        node.ctl("sink", "set", "archive", "--url", url)
        node.ctl("sink", "resume", "archive")
        wait_until("the sink's backlog arrives", 60, lambda: all(text.encode() in b"".join(bodies) for text in KEPT))
        node.ctl("sink", "pause", "archive")
    check(ERASED.encode() not in b"".join(bodies), "the sink received the erased message")
    if (home / FORMAT_5).exists():
        events = [event for body in map(json.loads, bodies) for event in (body if isinstance(body, list) else [body])]
        check({event.get("clientid") for event in events} == {"author"}, f"the sink's events lack the client id: {bodies}")
        with other_broker(node.magpie) as (url, got):
            node.ctl("sink", "set", "bridge", "--url", url)
            node.ctl("sink", "resume", "bridge")
            wait_until("the bridge's backlog arrives", 60, lambda: any(it.payload.decode() == KEPT[-1] for it in got))
            node.ctl("sink", "pause", "bridge")
        bridged = list(dict.fromkeys((it.topic, it.payload.decode()) for it in got))
        check(bridged == [(f"site/{TOPIC}", text) for text in KEPT], f"the bridge sent {bridged}")
