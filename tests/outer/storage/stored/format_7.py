"""The features of data format 7 in a sample.

Two guilds have the same chats. "filed" has reached the history files, and its erasures are complete. "logged" is in the log, its erasures
are pending, and the third node has missed it. The directories also have files of memberships, the ends of their logs, and several Raft terms.
"""

import contextlib
import hashlib
import json
import time
from pathlib import Path

import packets
from kit.api import Json, path
from kit.chats import ask, marker_path
from kit.cluster import Node
from kit.mqtt.blocking import Client
from report import check, wait_until
from storage.inspection import files_with, history, payloads
from storage.stored.sample import DECADE_S, WILL_DELAY_S, device

FILE = "format-7.json"
GUILDS = ("filed", "logged")
PAUSE_SENDERS = 7
QUOTA_BYTES = 4096
# The quota has space for one such payload.
LARGE = "q" * 3000
# From 16 deletes in a batch on, a user gets separate pages in the record of erasures.
DELETES = 20
WILLS = "guild/wills"
JOB_KEY = f"magpie_{'7' * 64}"
SERVICE = {"username": "service", "password": "of the file"}
SECRETS = {"JOB_KEY": JOB_KEY, "SERVICE_PASSWORD": SERVICE["password"]}
CONFIGURATION = """
acl = [{ effect = "deny", action = "publish", who = "user:service", pattern = "applied/#" }]

[settings]
cluster.member_push_filters = ["guild/#"]
cluster.retention = [{ filter = "telemetry/#", age = "1h" }]

[users.managed]
password = { env = "SERVICE_PASSWORD" }

[users.service]
password = { env = "SERVICE_PASSWORD" }

[api_keys.job]
key = { env = "JOB_KEY" }
scope = "backup"
"""


def make_rules(node: Node) -> None:
    """A later rule would make each `sync` stale."""
    node.api.keep_history("guild/#", DECADE_S, edit_within_s=DECADE_S, announce_erasures=True)
    node.api.keep_history("quota/#", DECADE_S, user_bytes_per_day=QUOTA_BYTES)
    node.api.keep_history("brief", 1)


def make_guild(node: Node, home: Path, guild: str) -> None:
    """Saves the ids that the release has assigned."""
    keyed = node.api.publish(f"quota/{guild}", LARGE, sender=f"max-{guild}", key=guild)
    save(home / FILE, {guild: {"keyed": keyed, "markers": make_markers(node, guild), "erasures": make_erasures(node, guild)}})


def make_markers(node: Node, guild: str) -> list[str]:
    """Gus shows the first message as read, and reads the second in private. Ida clears the first two."""
    chat = f"guild/{guild}/chat"
    node.api.join([("gus", chat), ("ida", chat)], receipts=True)
    ids = [node.api.publish(chat, f"message {number}", sender="ann", mentions=["gus"] * (number != 2)) for number in range(4)]
    node.api.call("PUT", marker_path("gus", chat), {"read": ids[0]})
    node.api.join([("gus", chat)], receipts=False)
    node.api.call("PUT", marker_path("gus", chat), {"read": ids[1]})
    node.api.join([("gus", chat)], receipts=True)
    node.api.call("PUT", marker_path("ida", chat), {"clear": ids[1]})
    return ids


def make_erasures(node: Node, guild: str) -> Json:
    """A user deletes messages, edits another's as a moderator, leaves a chat, and is erased. A topic is erased too."""
    user = f"jon-{guild}"
    chat, former, closed = (f"guild/{guild}/{name}" for name in ("moderated", "former", "closed"))
    node.api.join([(user, chat), (user, former), ("kim", closed)])
    edited = node.api.publish(chat, "original", sender="gus")
    node.api.publish(chat, "moderated", sender=user, edits=edited)
    deleted = [node.api.publish(chat, f"deleted {number}", sender=user) for number in range(DELETES)]
    with contextlib.closing(device(node, user, version=5)) as client:
        for message in deleted:
            puback = client.publish(chat, b"regret", packets.user_property("magpie-deletes", message))
            check(puback.code == 0, f"a delete gets {puback}")
    node.api.publish(former, "farewell", sender=user)
    node.api.publish(closed, "closed", sender="kim")
    node.api.leave([(user, former), ("kim", closed)])
    node.api.call("DELETE", f"/users/{user}/data?messages=true")
    node.api.call("DELETE", path("messages", closed))
    return {"edited": edited, "deleted": deleted}


def make(node: Node, home: Path) -> None:
    """Adds the parts that follow the last batch of erasures."""
    check(files_with(node.directory / "memberships", "guild/filed/chat"), "no file has the memberships")
    (home / "cluster.toml").write_text(CONFIGURATION)
    node.ctl("apply", home / "cluster.toml", "--yes", variables=SECRETS)
    make_guild(node, home, "logged")
    node.api.join([("lou", "brief"), ("lou", "guild/quiet")])
    sync = node.api.chats("lou")["sync"]
    node.api.publish("brief")
    wait_until("the message leaves history", 60, lambda: not history(node.api, "brief"), every=0.5)
    save(home / FILE, {"sync": sync, "dump": dump(node)})


def leave_wills(node: Node) -> None:
    """One will is published at once. The others wait, and two of them lose their permission meanwhile."""
    for name, delay_s, topic in (("prompt", 0, WILLS), ("banned", WILL_DELAY_S, WILLS), ("denied", WILL_DELAY_S, WILLS),
                                 ("service", WILL_DELAY_S, WILLS), ("wisher", WILL_DELAY_S, "gone/wisher")):
        login = SERVICE if name == "service" else {}
        will = topic, name if topic == WILLS else "bye", 1, False
        Client(node.mqtt, name, properties=packets.session_expiry(600), will=will, will_properties=b"\x18" + delay_s.to_bytes(4), **login).close()
    # The node has this time to commit the ends of the connections.
    time.sleep(2)
    node.ctl("ban", "add", "client:banned")
    node.ctl("acl", "add", "deny", "publish", WILLS, "--client", "denied")


def save(file: Path, values: Json) -> None:
    file.write_text(json.dumps((json.loads(file.read_text()) if file.exists() else {}) | values))


def dump(node: Node) -> list[Json]:
    """Returns all memberships, and the rules, memberships and messages of one user. It uses the API key that `apply` has replaced."""
    def lines(*flags: str) -> list[Json]:
        return [json.loads(line) for line in node.ctl("dump", *flags, variables={"MAGPIE_API_TOKEN": JOB_KEY}).stdout.splitlines()]

    memberships = sorted((it for it in lines() if it["type"] == "membership"), key=lambda it: (it["user"], it["filter"]))
    return memberships + sorted((it for it in lines("--user", "gus") if it["type"] != "gap"), key=lambda it: (it["type"], it.get("filter") or it["topic"]))


def check_stored(node: Node, home: Path, is_restored: bool) -> None:
    assigned = json.loads((home / FILE).read_text())
    for guild in GUILDS:
        check_quota(node, guild, assigned[guild]["keyed"])
        check_markers(node, guild, assigned[guild]["markers"])
        check_erasures(node, guild, **assigned[guild]["erasures"])
    check_configuration(node, home, is_restored)
    if not is_restored:
        page = node.api.chats("lou", since=assigned["sync"])
        check([(it["topic"], it.get("gap")) for it in page["chats"]] == [("brief", True)] and not page.get("reset"), f"after a gap, the list is {page}")
    # A later release may add fields.
    for found, expected in zip(dump(node), assigned["dump"], strict=True):
        check(found.items() >= expected.items(), f"the dump has {found}, and not {expected}")


def check_quota(node: Node, guild: str, keyed: str) -> None:
    user = f"max-{guild}"
    check(node.api.publish(f"quota/{guild}", LARGE, sender=user, key=guild) == keyed, f"the retry of {user} is a new message")
    node.api.call("POST", "/publish", {"topic": f"quota/{guild}", "payload": LARGE, "sender": user}, status=507)
    amounts = {limit["name"]: it["amount"] for limit in node.api.get("/top")["limits"] for it in limit["users"] if it["user"] == user}
    check(amounts.get("keys") == 1 and len(LARGE) < amounts.get("history_bytes", 0) < QUOTA_BYTES, f"the amounts of {user} are {amounts}")


def check_markers(node: Node, guild: str, ids: list[str]) -> None:
    chat = f"guild/{guild}/chat"
    for user, expected in (("gus", (ids[1], None, 2, 1)), ("ida", (ids[1], ids[1], 2, 0))):
        [row] = [it for it in node.api.chats(user)["chats"] if it["topic"] == chat]
        check((row["read"], row.get("cleared"), row["unread"], row["mentions"]) == expected, f"{user} has {row}")
    with contextlib.closing(device(node, "ida")) as client:
        receipts = ask(client, chat, readers=True)
        client.send(packets.publish(f"$history/{chat}", b"{}", version=4))
        page = json.loads(client.receive(packets.PUBLISH).payload)
    check(receipts.get("readers") == [{"user": "gus", "read": ids[0]}], f"the receipts are {receipts}")
    check([it["id"] for it in page["messages"]] == [ids[3], ids[2]], f"the cleared chat has {page}")


def check_erasures(node: Node, guild: str, edited: str, deleted: list[str]) -> None:
    """Blank edits, blank deletes and notices can come twice."""
    notice = "user:" + hashlib.sha256(f"jon-{guild}".encode()).hexdigest()[:32]
    original, *remains = (it for it in history(node.api, f"guild/{guild}/moderated") if notice not in json.dumps(it))
    found = {(it.get("edits"), it.get("deletes"), it.get("sender"), it["payload"]) for it in remains}
    expected = {(edited, None, None, ""), *((None, it, None, "") for it in deleted)}
    check(original["id"] == edited and found == expected, f"the erasure has left {original} and {remains}")
    former = f"guild/{guild}/former"
    wait_until("the former chat has a notice", 60, lambda: notice in json.dumps(history(node.api, former)), every=0.5)
    check(set(payloads(node, former) + payloads(node, f"guild/{guild}/closed")) == {""}, "an erased message is back")
    recorded = {it.get("id") for it in json.loads(node.ctl("erasure", "export").stdout)["erasures"]}
    check(recorded >= set(deleted), f"the record of erasures lacks {set(deleted) - recorded}")


def check_configuration(node: Node, home: Path, is_restored: bool) -> None:
    (home / "cluster.toml").write_text(CONFIGURATION)
    differences = node.ctl("--json", "diff", home / "cluster.toml", variables=SECRETS, code=None)
    # The cluster also has entries that the file lacks.
    check({it["action"] for it in json.loads(differences.stdout)["differences"]} == {"keep"}, f"the configuration differs: {differences}")
    check("[users.managed]" in node.ctl("export").stdout, "a user is no longer known as one that `apply` has created")
    sources = {it["name"]: it["source"] for it in node.api.get("/settings")["settings"]}
    # No file has `erase_old_within` any more, but a restore keeps the values of the lost nodes' files.
    expected = {"cluster.retention": "set", "cluster.erase_within": "default", "cluster.events": "file"}
    expected["history.erase_old_within"] = "file" if is_restored else "default"
    check(sources.items() >= expected.items(), f"the sources of the settings are {sources}")
    senders = {it["name"]: it["pause_senders"] for it in node.api.get("/sinks")["sinks"]}
    check(senders["archive"] == PAUSE_SENDERS, f"the sinks pause for {senders} senders")


def check_wills(node: Node) -> None:
    """The wills without permission began to wait before the one of the service."""
    wait_until("the service's will is published", 90, lambda: "service" in payloads(node, WILLS), every=0.5)
    check((found := payloads(node, WILLS)) == ["prompt", "service"], f"the wills are {found}")
