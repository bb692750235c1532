"""The newer parts of a stored sample.

Data format 4: history, an erasure, a membership, a sink's backlog, an API key and a very long topic.
Data format 5: a chat with a marker, a mute and receipts; an edit and a delete; expiring and scheduled messages; payload files; ACL rules for prefixes; the
record of erasures; a bridge's backlog; client ids in a sink's backlog; and an incremental backup with its API key.
Data format 6: pages of memberships and their directory; the `sync` of a chat list; the notice of an erasure; a deferred erasure; the directory of
history files; the id of a scheduled message that is published; and a sink's rate.
"""

import contextlib
import json
import random
import subprocess
import time
import urllib.parse
import urllib.request

import packets
from kit import webhook
from kit.mqtt.background import Recorder
from kit.mqtt.blocking import Client
from nodes import Cluster, http
from report import check, wait_until

DECADE_S = 3650 * 86_400
SETTINGS = {"MAGPIE_CLUSTER__CHATS": "true", "MAGPIE_CLUSTER__DELAYED": "true", "MAGPIE_CLUSTER__ERASURE_RECORD_AGE": f"{DECADE_S}s"}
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
# With these, history is old after 2 s.
MAKING = {"MAGPIE_CLUSTER__ERASE_WITHIN": "2s", "MAGPIE_HISTORY__ERASE_OLD_WITHIN": "366d"}


def ctl(magpie, node, *arguments, stdin=None):
    command = [magpie, "ctl", "--http", f"{node.host}:{node.http}", "--token-file", node.directory.parent / "token", *arguments]
    done = subprocess.run(command, input=stdin or "", capture_output=True, text=True, timeout=120, check=False)
    check(done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}")
    return done.stdout


def api(node, method, path, body=None):
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {node.token}"}
    request = urllib.request.Request(f"http://{node.host}:{node.http}/api/v1{path}", data, headers, method=method)
    with urllib.request.urlopen(request, timeout=15) as response:
        return json.loads(response.read() or "null")


@contextlib.contextmanager
def other_broker(magpie):
    """Yields the URL for a bridge, and the list of the messages that arrive there."""
    with Cluster(magpie, 1, defaults={"MAGPIE_PARTITIONS": "1"}) as other, contextlib.closing(Recorder("reader", other.nodes[0], is_persistent=True)) as reader:
        reader.subscribe(["#"])
        yield f"mqtt://127.0.0.1:{other.nodes[0].mqtt}", reader.got


def mosquitto(tool, node, *arguments):
    done = subprocess.run([tool, "-p", str(node.mqtt), "-q", "1", *arguments], capture_output=True, text=True, timeout=90, check=False)
    check(done.returncode == 0, f"{tool} ended with {done.returncode}: {done.stdout[:500]}{done.stderr}")
    return done.stdout.splitlines()


def history(node, token, topic=TOPIC):
    """The messages of the topic, oldest first."""
    messages, query = [], "limit=1000"
    while True:
        status, text = http(node.http, f"/api/v1/messages/{urllib.parse.quote(topic, safe='')}?{query}", token=token, seconds=30)
        check(status == 200, f"the history cannot be read: {status} {text}")
        page = json.loads(text)
        messages += page["messages"]
        if not page.get("next"):
            return messages[::-1]
        query = f"limit=1000&before={page['next']}"


def make(magpie, node, home):
    ctl(magpie, node, "history", "set", "groups/#", "--for", "3650d", "--edit-within", "1h")
    (home / "api_key").write_text(ctl(magpie, node, "api-key", "add", "backend", "--scope", "backend").strip())
    ctl(magpie, node, "user", "add", "ben", stdin=BEN[-1])
    mosquitto("mosquitto_sub", node, "-i", "member", "-c", *BEN, "-t", "none", "-E")
    ctl(magpie, node, "membership", "add", "ben", TOPIC)
    with webhook.receiving(lambda _: 204) as url:
        ctl(magpie, node, "sink", "add", "archive", "--filter", TOPIC, "--url", url, "--content-type", "json")
        ctl(magpie, node, "sink", "pause", "archive")
    with other_broker(magpie) as (url, _):
        ctl(magpie, node, "sink", "add", "bridge", "--filter", TOPIC, "--url", url, "--topic-prefix", "site", "--rate", str(SINK_RATE))
        ctl(magpie, node, "sink", "pause", "bridge")
    ids = make_chat(magpie, node)
    make_aged(magpie, node)
    (home / FORMAT_6).write_text(json.dumps(make_news(magpie, node)))
    mosquitto("mosquitto_pub", node, "-r", "-t", LONG_TOPIC, "-m", LONG_PAYLOAD)
    for text in FLUSHED:
        mosquitto("mosquitto_pub", node, "-i", "author", "-t", TOPIC, "-m", text)
    # The full backup still has the message that is erased next.
    (home / "chain").mkdir()
    ctl(magpie, node, "backup", home / "chain", "--per-partition")
    (erased,) = [message["id"] for message in history(node, node.token) if message["payload"] == ERASED]
    ctl(magpie, node, "erasure", "message", TOPIC, erased)
    ctl(magpie, node, "erasure", "flush")
    defer_erasure(node)
    for text in LOGGED:
        mosquitto("mosquitto_pub", node, "-i", "author", "-t", TOPIC, "-m", text)
    check(any(FLUSHED[0].encode() in file.read_bytes() for file in node.directory.glob("payloads/*")), "no payload file has the queued messages")
    for flag in ("--user-prefix", "--client-prefix"):
        ctl(magpie, node, "acl", "add", "deny", "subscribe", flag.strip("-"), flag, "ce")
    ctl(magpie, node, "api-key", "add", "job", "--scope", "backup")
    for text, delay_s in (("soon", 60), ("next year", 365 * 86_400)):
        api(node, "POST", "/publish", {"topic": LATER, "payload": text, "delay_s": delay_s})
    due_ms = {it["payload"]: it["due_ms"] for it in api(node, "GET", "/delayed")["messages"]}
    (home / FORMAT_5).write_text(json.dumps({"ids": {**ids, "erased": erased}, "due_ms": due_ms}))


def make_chat(magpie, node):
    """Returns the ids of its messages by payload."""
    ids = {}

    def send(text, **fields):
        ids[text] = api(node, "POST", "/publish", {"topic": CHAT, "payload": text, "sender": "ann", **fields})["id"]

    ctl(magpie, node, "user", "add", "cem", stdin=CEM["password"])
    api(node, "POST", "/memberships", {"add": [{"user": "cem", "filter": CHAT, "receipts": True}]})
    send("read")
    send("deleted")
    send("unread", expiry_s=DECADE_S)
    send("edit", edits=ids["unread"])
    send("delete", deletes=ids["deleted"])
    api(node, "PUT", f"/users/cem/chats/{urllib.parse.quote(CHAT, safe='')}", {"read": ids["read"], "muted_until_ms": MUTED_UNTIL_MS})
    return ids


def make_aged(magpie, node):
    """The rule's size is too small for its files to be merged."""
    ctl(magpie, node, "history", "set", AGED, "--for", "3650d", "--bytes", "1MiB")
    api(node, "POST", "/publish", {"topic": AGED, "payload": DEFERRED, "sender": "eve"})
    for text in AGED_TEXTS:
        api(node, "POST", "/publish", {"topic": AGED, "payload": text})
        ctl(magpie, node, "erasure", "flush")
    wait_until("history has a directory", 60, lambda: any(node.directory.rglob("*.directory")))


def defer_erasure(node):
    api(node, "DELETE", "/users/eve/data?messages=true")
    wait_until("the erasure is deferred", 60, lambda: {it["only_old_history"] for it in api(node, "GET", "/erasures")["partitions"]} == {True}, every=0.5)


def is_deferred_on_disk(node):
    return any(DEFERRED.encode() in file.read_bytes() for file in node.directory.glob("history/**/*.run"))


def make_news(magpie, node):
    """Returns the ids and the `sync` that the release has assigned."""
    ctl(magpie, node, "history", "set", "news/#", "--for", "3650d", "--edit-within", "3650d", "--announce-erasures")
    memberships = [*(("dan", it) for it in (*ROOMS, ANNOUNCED)), *((it, ROOMS[0]) for it in CROWD)]
    api(node, "POST", "/memberships", {"add": [{"user": user, "filter": topic} for user, topic in memberships]})
    sync = api(node, "GET", "/users/dan/chats")["sync"]
    api(node, "PUT", f"/users/dan/chats/{urllib.parse.quote(ROOMS[-1], safe='')}", {"muted_until_ms": MUTED_UNTIL_MS})
    announced = api(node, "POST", "/publish", {"topic": ANNOUNCED, "payload": "withdrawn"})["id"]
    ctl(magpie, node, "erasure", "message", ANNOUNCED, announced)
    scheduled = api(node, "POST", "/publish", {"topic": DELAYED, "payload": "due", "sender": "dan", "delay_s": 1})["id"]
    wait_until("the scheduled message is published", 60, lambda: history(node, node.token, DELAYED), every=0.5)
    return {"sync": sync, "announced": announced, "scheduled": scheduled}


def check_stored(magpie, node, home, is_restored=False):
    """Checks what can be read any number of times."""
    payloads = [message["payload"] for message in history(node, (home / "api_key").read_text())]
    check(payloads == KEPT, f"the history is {payloads}")
    retained = mosquitto("mosquitto_sub", node, "-t", "long/#", "-v", "-C", "1", "-W", "30")
    check(retained == [f"{LONG_TOPIC} {LONG_PAYLOAD}"], "the retained message with a long topic has changed")
    if (home / FORMAT_5).exists():
        assigned = json.loads((home / FORMAT_5).read_text())
        check_chat(node, assigned["ids"])
        check_access(node)
        check_schedule(node, assigned["due_ms"])
        erased = {it.get("id") for it in json.loads(ctl(magpie, node, "erasure", "export"))["erasures"]}
        check({assigned["ids"]["erased"], assigned["ids"]["deleted"]} <= erased, f"the record of erasures has {erased}")
    if (home / FORMAT_6).exists():
        assigned = json.loads((home / FORMAT_6).read_text())
        check_memberships(node, assigned["sync"], is_restored)
        check_erasures(node, assigned["announced"])
        rates = {it["name"]: it["rate"] for it in api(node, "GET", "/sinks")["sinks"]}
        check(rates == {"archive": None, "bridge": SINK_RATE}, f"the rates of the sinks are {rates}")


def check_memberships(node, sync, is_restored):
    members = [it["user"] for it in api(node, "GET", f"/memberships?filter={ROOMS[0]}")["memberships"]]
    check(sorted(members) == ["dan", *CROWD], f"the members are {members}")
    chats = sorted(it["topic"] for it in api(node, "GET", "/users/dan/chats")["chats"])
    check(chats == [ANNOUNCED, *ROOMS], f"the chats are {chats}")
    page = api(node, "GET", f"/users/dan/chats?since={urllib.parse.quote(sync)}")
    changes = page.get("reset", False), sorted(it["topic"] for it in page["chats"])
    check(changes == (is_restored, chats if is_restored else [ANNOUNCED, ROOMS[-1]]), f"the reset and the changed chats are {changes}")


def check_erasures(node, announced):
    rules = [it["filter"] for it in api(node, "GET", "/history-rules")["rules"] if it["announce_erasures"]]
    check(rules == ["news/#"], f"these rules announce erasures: {rules}")
    notices = history(node, node.token, ANNOUNCED)
    check(len(notices) == 1 and f"message:{announced}" in json.dumps(notices), f"the notices are {notices}")
    aged = [it["payload"] for it in history(node, node.token, AGED)]
    check(aged == AGED_TEXTS, f"the old history is {[it[:8] for it in aged]}")


def check_delete_of_scheduled(node, home):
    """A published message still has the id under which it was scheduled."""
    [published] = history(node, node.token, DELAYED)
    scheduled = json.loads((home / FORMAT_6).read_text())["scheduled"]
    api(node, "POST", "/publish", {"topic": DELAYED, "payload": "", "sender": "dan", "deletes": scheduled})
    left = history(node, node.token, DELAYED)
    check([it.get("deletes") for it in left] == [published["id"]], f"the delete of a scheduled message leaves {left}")


def check_chat(node, ids):
    found = [(it["payload"], it.get("edits"), it.get("deletes"), "expiry_s" in it) for it in history(node, node.token, CHAT)]
    expected = [("read", None, None, False), ("unread", None, None, True), ("edit", ids["unread"], None, True), ("delete", None, ids["deleted"], False)]
    check(found == expected, f"the chat has {found}")
    [row] = api(node, "GET", "/users/cem/chats")["chats"]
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
    scopes = {it["name"]: it["scope"] for it in api(node, "GET", "/api-keys")["keys"]}
    check(scopes == {"backend": "backend", "job": "backup"}, f"the API keys are {scopes}")


def check_schedule(node, due_ms):
    """The sample ages, so the date decides which messages are due."""
    def is_on_time():
        future = {text: at for text, at in due_ms.items() if at > time.time() * 1000}
        waiting = {it["payload"]: it["due_ms"] for it in api(node, "GET", "/delayed")["messages"]}
        return waiting == future and [it["payload"] for it in history(node, node.token, LATER)] == [text for text in due_ms if text not in future]

    wait_until("each scheduled message waits for its time, or is published once", 60, is_on_time, every=0.5)


def check_marker(node):
    """A membership of format 4 becomes a chat, although its history files have no filter of their topics."""
    ids = [message["id"] for message in history(node, node.token)]
    for marked in (0, 1, len(ids) - 1):
        if marked:
            api(node, "PUT", f"/users/ben/chats/{urllib.parse.quote(TOPIC, safe='')}", {"read": ids[marked - 1]})
        [row] = api(node, "GET", "/users/ben/chats")["chats"]
        check((row["unread"], row["newest"]["id"]) == (len(ids) - marked, ids[-1]), f"{marked} of {len(ids)} are read: {row}")


def check_delivered(magpie, node, home):
    """Takes the member's queued messages and the backlogs of the sinks, and deletes a message."""
    if (home / FORMAT_6).exists():
        check_delete_of_scheduled(node, home)
    queued = mosquitto("mosquitto_sub", node, "-i", "member", "-c", *BEN, "-t", "none", "-C", str(len(KEPT)), "-W", "60")
    check(queued == KEPT, f"the member received {queued}")
    bodies = []
    with webhook.receiving(lambda body: bodies.append(body) or 204) as url:
        ctl(magpie, node, "sink", "set", "archive", "--url", url)
        ctl(magpie, node, "sink", "resume", "archive")
        wait_until("the sink's backlog arrives", 60, lambda: all(text.encode() in b"".join(bodies) for text in KEPT))
        ctl(magpie, node, "sink", "pause", "archive")
    check(ERASED.encode() not in b"".join(bodies), "the sink received the erased message")
    if (home / FORMAT_5).exists():
        events = [event for body in map(json.loads, bodies) for event in (body if isinstance(body, list) else [body])]
        check({event.get("clientid") for event in events} == {"author"}, f"the sink's events lack the client id: {bodies}")
        with other_broker(magpie) as (url, got):
            ctl(magpie, node, "sink", "set", "bridge", "--url", url)
            ctl(magpie, node, "sink", "resume", "bridge")
            wait_until("the bridge's backlog arrives", 60, lambda: any(it.payload.decode() == KEPT[-1] for it in got))
            ctl(magpie, node, "sink", "pause", "bridge")
        bridged = list(dict.fromkeys((it.topic, it.payload.decode()) for it in got))
        check(bridged == [(f"site/{TOPIC}", text) for text in KEPT], f"the bridge sent {bridged}")
