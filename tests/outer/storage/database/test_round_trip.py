"""The seeded property: imported chats are ordinary history, and a dump of them imports as the same chats."""

import json
import os
import tempfile
import time
from pathlib import Path
from random import Random

import spelling
from model import DAY_MS, ERASED_USER, Chat, Message, random_chats
from oracle import Oracle
from rig import Json, check_equal, ctl_variables, getter, messages, parse_lines, path, restored

from chats.rig import call, send
from kit.programs import output, output_or_none
from nodes import Node
from report import check, wait_until

PERIOD_MS = 350 * DAY_MS + DAY_MS // 2
SHORTER_PERIOD_MS = 280 * DAY_MS + DAY_MS // 2
LIMITS = {"for_s": PERIOD_MS // 1000, "edit_within_s": 3600}
SETTINGS = {
    "CLUSTER__MEMBER_PUSH_FILTERS": "chat/+",
    "CLUSTER__PUSH_DELAY": "100ms",
    "CLUSTER__PUSH_INTERVAL": "1s",
    "HISTORY__REQUESTS_PER_SECOND": "10000",
}
PUSH_FILTER = "$events/push/+"
SECRET = "Q7xk2LwZ9pVb4NcT"


def run(magpie: Path, seed: int) -> str:
    random = Random(seed)
    now_ms = int(time.time() * 1000)
    chats = random_chats(random, now_ms)
    partitions, other_partitions = random.sample([1, 2, 3], 2)
    other_lines = [
        {"type": "rule", "filter": "chat/+", **LIMITS},
        # This rule records the push events from the node's first moment on, and each would name the bot.
        {"type": "rule", "filter": PUSH_FILTER, "for_s": 3600},
        {"type": "membership", "user": "bot", "filter": "chat/+"},
        {"type": "message", "topic": "chat/secret", "time_ms": now_ms - 1000, "payload": SECRET},
        {"type": "message", "topic": "chat/fading", "time_ms": now_ms - DAY_MS, "expiry_s": 86_400 + 8},
    ]
    with tempfile.TemporaryDirectory(prefix="magpie-round-trip-") as name:
        home = Path(name)
        id_map = imported(magpie, spelling.write(random, chats, other_lines, home), home / "first", partitions)
        ids = {(topic, int(number)): new_id for (topic, number), new_id in id_map.items()}
        for chat in chats:
            chat.settle(now_ms, PERIOD_MS)
        with restored(magpie, home / "first", **SETTINGS) as node:
            oracle = Oracle(node, chats, ids)
            check(history(node, "chat/fading") or time.time() * 1000 >= now_ms + 8000, "a message has expired early")
            oracle.check("after the import")
            check_push(oracle, partitions)
            change(oracle, random, now_ms)
            oracle.check("after the changes")
            wait_until("a message expires by its own time", 60, lambda: not history(node, "chat/fading"), 0.5)
            check_scrub(magpie, node)
            first_dump = ctl(magpie, node, "dump")

        (home / "dump.jsonl").write_text(first_dump)
        id_map = imported(magpie, [home / "dump.jsonl"], home / "second", other_partitions)
        ids = {(topic, number): id_map[topic, old_id] for (topic, number), old_id in ids.items() if (topic, old_id) in id_map}
        with restored(magpie, home / "second", **SETTINGS) as node:
            Oracle(node, chats, ids).check("after the second import")
            check_equal("the second dump", without_ids(ctl(magpie, node, "dump")), without_ids(first_dump))
    return f"{sum(len(chat.messages) for chat in chats)} messages, from {partitions} to {other_partitions} partitions"


def check_push(oracle: Oracle, partitions: int) -> None:
    """Publishes to some chats. Their events must be the only ones, and count only the new message."""
    def events() -> list[Json]:
        return [json.loads(it["payload"]) for number in range(partitions) for it in history(oracle.node, f"$events/push/{number}")]

    # One of these topics has an imported message of the last minute.
    sent = {send(oracle.node, "chat/secret"), *(publish(oracle, chat, "new") for chat in oracle.chats[1::2])}
    wait_until("the new messages cause push events", 60, lambda: sent <= {it["id"] for it in events()}, 0.3)
    check_equal("the push events", {(it["id"], it["count"]) for it in events()}, {(new_id, 1) for new_id in sent})
    call(oracle.node, "DELETE", path("history-rules", PUSH_FILTER), status=204)


def change(oracle: Oracle, random: Random, now_ms: int) -> None:
    """Shortens the period, and edits, deletes, reads and erases imported messages, in the node and in the model."""
    node = oracle.node
    call(node, "PUT", path("history-rules", "chat/+"), LIMITS | {"for_s": SHORTER_PERIOD_MS // 1000})
    for chat in oracle.chats:
        chat.settle(now_ms, SHORTER_PERIOD_MS)
        originals = [it.number for it in chat.messages if it.is_shown and it.sender != ERASED_USER and "expiry_s" not in it.content]
        if len(originals) >= 3:
            change_chat(oracle, chat, random.choice(list(chat.members)), *random.sample(originals, 3))
    emptied = random.choice(oracle.chats[3:6])
    call(node, "DELETE", path("messages", emptied.topic))
    emptied.messages.clear()
    call(node, "DELETE", f"/users/{ERASED_USER}/data?messages=true")
    for chat in oracle.chats:
        chat.remove(lambda it: it.sender == ERASED_USER)
        chat.members.pop(ERASED_USER, None)


def change_chat(oracle: Oracle, chat: Chat, reader: str, edited: int, deleted: int, erased: int) -> None:
    call(oracle.node, "PUT", path("users", reader, "chats", chat.topic), {"read": oracle.ids[chat.topic, deleted]})
    chat.members[reader].read = max(chat.members[reader].read, deleted)
    publish(oracle, chat, "edited", "edits", edited)
    publish(oracle, chat, "", "deletes", deleted)
    call(oracle.node, "DELETE", path("messages", chat.topic, oracle.ids[chat.topic, erased]))
    chat.remove(lambda it: it.number in (deleted, erased))


def check_scrub(magpie: Path, node: Node) -> None:
    def is_on_disk() -> bool:
        return output_or_none(["grep", "--recursive", "--quiet", SECRET, str(node.directory)]) is not None

    check(is_on_disk(), "the search does not find an imported message on the disk")
    ctl(magpie, node, "erasure", "topic", "chat/secret", "--wait", "--yes")
    check(not is_on_disk(), "an erased message is still on the disk")


def publish(oracle: Oracle, chat: Chat, payload: str, relation: str | None = None, target: int | None = None) -> str:
    fields = {relation: oracle.ids[chat.topic, target]} if relation else {}
    new_id = send(oracle.node, chat.topic, payload, sender="moderator", **fields)
    (stored,) = getter(oracle.node, "messages", chat.topic)({"limit": 1})["messages"]
    # This is above every generated number, and rises with each call.
    number = 1000 + len(oracle.ids)
    oracle.ids[chat.topic, number] = new_id
    chat.messages.append(Message(number, stored["published_ms"], "moderator", {"qos": 1, "payload": payload}, [], relation, target))
    return new_id


def imported(magpie: Path, files: list[Path], backup: Path, partitions: int) -> dict[tuple[str, str], str]:
    """Returns the new id for each topic and old id."""
    output([str(magpie), "import", *map(str, files), "--to", str(backup), "--partitions", str(partitions)], 120)
    return {(it["topic"], it["id"]): it["new_id"] for it in parse_lines((backup / "ids.jsonl").read_text())}


def without_ids(dump: str) -> list[str]:
    """The sorted lines, without the fields that hold ids. The oracle checks those."""
    ids = {"id", "edits", "deletes", "replies_to", "reacts_to", "joined", "read", "cleared", "receipt"}
    return sorted(json.dumps({name: line[name] for name in sorted(line.keys() - ids)}) for line in parse_lines(dump))


def history(node: Node, topic: str) -> list[Json]:
    return list(messages(getter(node, "messages", topic), "before", limit=100))


def ctl(magpie: Path, node: Node, *arguments: str) -> str:
    return output([str(magpie), "ctl", *arguments], 180, env=os.environ | ctl_variables(node))
