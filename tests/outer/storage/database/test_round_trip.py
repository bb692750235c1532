"""The seeded property: imported chats are ordinary history, and a dump of them imports as the same chats."""

import json
import time
from pathlib import Path
from random import Random

import pytest

from kit.api import Json, path
from kit.cluster import Node
from kit.programs import output
from report import wait_until
from storage.database import spelling
from storage.database.model import DAY_MS, ERASED_USER, Chat, Message, random_chats
from storage.database.oracle import Oracle
from storage.database.reading import check_equal, getter, messages, parse_lines, restored
from storage.inspection import files_with

pytestmark = pytest.mark.default

PERIOD_MS = 350 * DAY_MS + DAY_MS // 2
SHORTER_PERIOD_MS = 280 * DAY_MS + DAY_MS // 2
LIMITS = {"for_s": PERIOD_MS // 1000, "edit_within_s": 3600}
SETTINGS = {
    "cluster.member_push_filters": "chat/+",
    "cluster.push_delay": "100ms",
    "cluster.push_interval": "1s",
    "history.requests_per_second": "10000",
}
PUSH_FILTER = "$events/push/+"
SECRET = "Q7xk2LwZ9pVb4NcT"
TEXTS = {"data": '{"role": "owner"}', "private": "é\0" * 170}


@pytest.mark.parametrize("seed_offset", [0, *(pytest.param(offset, marks=pytest.mark.long) for offset in range(1, 20))])
def test_import_restore_dump_and_import_give_the_chats_of_the_model(magpie, seed, seed_offset, tmp_path):
    random = Random(seed + seed_offset)
    now_ms = int(time.time() * 1000)
    chats = random_chats(random, now_ms)
    partitions, other_partitions = random.sample([1, 2, 3], 2)
    other_lines = [
        {"type": "rule", "filter": "chat/+", **LIMITS},
        # This rule records the push events from the node's first moment on, and each would name the bot.
        {"type": "rule", "filter": PUSH_FILTER, "for_s": 3600},
        {"type": "membership", "user": "bot", "filter": "chat/+", "data": ""},
        {"type": "membership", "user": "pinner", "filter": "pinned", **TEXTS},
        {"type": "message", "topic": "chat/secret", "time_ms": now_ms - 1000, "payload": SECRET},
        {"type": "message", "topic": "chat/fading", "time_ms": now_ms - DAY_MS, "expiry_s": 86_400 + 8},
    ]
    id_map = imported(magpie, spelling.write(random, chats, other_lines, tmp_path), tmp_path / "first", partitions)
    ids = {(topic, int(number)): new_id for (topic, number), new_id in id_map.items()}
    for chat in chats:
        chat.settle(now_ms, PERIOD_MS)
    with restored(magpie, tmp_path / "first", SETTINGS) as node:
        oracle = Oracle(node, chats, ids)
        assert history(node, "chat/fading") or time.time() * 1000 >= now_ms + 8000, "a message has expired early"
        oracle.check("after the import")
        check_push(oracle, partitions)
        change(oracle, random, now_ms)
        oracle.check("after the changes")
        wait_until("a message expires by its own time", 60, lambda: not history(node, "chat/fading"), 0.5)
        check_scrub(node)
        first_dump = node.ctl("dump", seconds=180).stdout

    (tmp_path / "dump.jsonl").write_text(first_dump)
    id_map = imported(magpie, [tmp_path / "dump.jsonl"], tmp_path / "second", other_partitions)
    ids = {(topic, number): id_map[topic, old_id] for (topic, number), old_id in ids.items() if (topic, old_id) in id_map}
    with restored(magpie, tmp_path / "second", SETTINGS) as node:
        Oracle(node, chats, ids).check("after the second import")
        assert node.api.chats("pinner")["chats"][0].items() >= TEXTS.items()
        check_equal("the second dump", without_ids(node.ctl("dump", seconds=180).stdout), without_ids(first_dump))
    print(f"{sum(len(chat.messages) for chat in chats)} messages, from {partitions} to {other_partitions} partitions")


def check_push(oracle: Oracle, partitions: int) -> None:
    """Publishes to some chats. Their events must be the only ones, and count only the new message."""
    def events() -> list[Json]:
        return [json.loads(it["payload"]) for number in range(partitions) for it in history(oracle.node, f"$events/push/{number}")]

    # One of these topics has an imported message of the last minute.
    sent = {oracle.node.api.publish("chat/secret"), *(publish(oracle, chat, "new") for chat in oracle.chats[1::2])}
    wait_until("the new messages cause push events", 60, lambda: sent <= {it["id"] for it in events()}, 0.3)
    assert {(it["id"], it["count"]) for it in events()} == {(new_id, 1) for new_id in sent}
    oracle.node.api.call("DELETE", path("history-rules", PUSH_FILTER), status=204)


def change(oracle: Oracle, random: Random, now_ms: int) -> None:
    """Shortens the period, and edits, deletes, reads and erases imported messages, in the node and in the model."""
    node = oracle.node
    node.api.call("PUT", path("history-rules", "chat/+"), LIMITS | {"for_s": SHORTER_PERIOD_MS // 1000})
    for chat in oracle.chats:
        chat.settle(now_ms, SHORTER_PERIOD_MS)
        originals = [it.number for it in chat.messages if it.is_shown and it.sender != ERASED_USER and "expiry_s" not in it.content]
        if len(originals) >= 3:
            change_chat(oracle, chat, random.choice(list(chat.members)), *random.sample(originals, 3))
    emptied = random.choice(oracle.chats[3:6])
    node.api.call("DELETE", path("messages", emptied.topic))
    emptied.messages.clear()
    node.api.call("DELETE", f"/users/{ERASED_USER}/data?messages=true")
    for chat in oracle.chats:
        chat.remove(lambda it: it.sender == ERASED_USER)
        chat.members.pop(ERASED_USER, None)


def change_chat(oracle: Oracle, chat: Chat, reader: str, edited: int, deleted: int, erased: int) -> None:
    oracle.node.api.call("PUT", path("users", reader, "chats", chat.topic), {"read": oracle.ids[chat.topic, deleted]})
    chat.members[reader].read = max(chat.members[reader].read, deleted)
    publish(oracle, chat, "edited", "edits", edited)
    publish(oracle, chat, "", "deletes", deleted)
    oracle.node.api.call("DELETE", path("messages", chat.topic, oracle.ids[chat.topic, erased]))
    chat.remove(lambda it: it.number in (deleted, erased))


def check_scrub(node: Node) -> None:
    assert files_with(node.directory, SECRET), "the search does not find an imported message on the disk"
    node.ctl("erasure", "topic", "chat/secret", "--wait", "--yes", seconds=180)
    assert not files_with(node.directory, SECRET), "an erased message is still on the disk"


def publish(oracle: Oracle, chat: Chat, payload: str, relation: str | None = None, target: int | None = None) -> str:
    fields = {relation: oracle.ids[chat.topic, target]} if relation else {}
    new_id = oracle.node.api.publish(chat.topic, payload, sender="moderator", **fields)
    (stored,) = oracle.node.api.messages(chat.topic, limit=1)["messages"]
    # This is above every generated number, and rises with each call.
    number = 1000 + len(oracle.ids)
    oracle.ids[chat.topic, number] = new_id
    chat.messages.append(Message(number, stored["published_ms"], "moderator", {"qos": 1, "payload": payload}, [], relation, target))
    return new_id


def imported(magpie: Path, files: list[Path], backup: Path, partitions: int) -> dict[tuple[str, str], str]:
    """Returns the new id for each topic and old id."""
    output([magpie, "import", *files, "--to", backup, "--partitions", partitions])
    return {(it["topic"], it["id"]): it["new_id"] for it in parse_lines((backup / "ids.jsonl").read_text())}


def without_ids(dump: str) -> list[str]:
    """The sorted lines, without the fields that hold ids. The oracle checks those."""
    ids = {"id", "edits", "deletes", "replies_to", "reacts_to", "joined", "read", "cleared", "receipt"}
    return sorted(json.dumps({name: line[name] for name in sorted(line.keys() - ids)}) for line in parse_lines(dump))


def history(node: Node, topic: str) -> list[Json]:
    return list(messages(getter(node, "messages", topic), "before", limit=100))
