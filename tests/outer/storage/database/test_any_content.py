"""The import reads whatever clients have stored, and any line within its limit, in bounded memory."""

import json
import os
import struct
import subprocess
from random import Random

import pytest

import packets
from kit.api import path
from kit.chats import ask, device
from kit.cluster import CALM, Cluster, Node
from report import wait_until
from storage.database.reading import check_equal, parse_lines, restored
from storage.database.test_round_trip import history, imported, without_ids

pytestmark = pytest.mark.default

NAMES = ["", "a", "replies-to", "reacts-to", "event-target", "magpie-quiet", "magpie-mention", "magpie-sender", "magpie-id", "magpie-erased-upto"]
TEXTS = ["", "0", "null", '"\\', "\x01\u2028\ufeff", "점심 🍜", "x" * 3000]
PAYLOADS = [b"", b"\0", b"\xff\xfe", b"null", b'{"a": 1}', b"\x01" * 5000]
MUTES = [0, 1, 1_764_369_406, 253_402_300_799_999, 2**53 - 1]
LINE_BYTES = 60 << 20
MEMORY_BYTES_MAX = 512 << 20


def test_a_dump_of_whatever_clients_have_stored_imports_unchanged(magpie, seed, tmp_path):
    random = Random(seed)
    with Cluster(magpie, 1, CALM).with_chats() as cluster:
        (node,) = cluster.nodes
        node.api.call("PUT", path("history-rules", "chat/+"), {"for_s": 3600, "edit_within_s": 3600, "qos0": True})
        node.api.call("POST", "/publish", {"topic": "chat/meter", "payload": "42", "qos": 0})
        wait_until("the reading is stored", 30, lambda: node.api.messages("chat/meter")["messages"])
        for number, muted_until_ms in enumerate(MUTES):
            topic = f"chat/{number}"
            node.api.join([("ann", topic)])
            publish_anything(node, random, random.choice(["ann", "17", "long" * 500]) if number else "long" * 500, topic)
            answer = ask(device(node, "ann"), topic, muted_until_ms=muted_until_ms)
            assert "error" not in answer, answer
        first = node.ctl("dump").stdout
        topics = ["chat/meter", *(f"chat/{number}" for number in range(len(MUTES)))]
        stored = [[it["id"] for it in history(node, topic)] for topic in topics]
    dumped = [[line["id"] for line in reversed(parse_lines(first)) if line.get("topic") == topic] for topic in topics]
    assert dumped == stored and all(stored)
    (tmp_path / "dump.jsonl").write_text(first)
    imported(magpie, [tmp_path / "dump.jsonl"], tmp_path / "backup", 2)
    with restored(magpie, tmp_path / "backup", {}) as node:
        check_equal("the second dump", without_references(node.ctl("dump").stdout), without_references(first))


def publish_anything(node: Node, random: Random, user: str, topic: str) -> None:
    client = device(node, user, "publisher" + topic, version=5)
    ids = [node.api.publish(topic, "first")]
    for _ in range(20):
        # The last one is the id of a message that may be published later.
        references = [*ids, ids[-1][:10] + "z" + ids[-1][11:]]
        pairs = [(random.choice(NAMES), random.choice(random.choice([TEXTS, references]))) for _ in range(random.choice([0, 1, 3, 60]))]
        if random.random() < 0.3:
            pairs.append((random.choice(["magpie-edits", "magpie-deletes"]), random.choice(ids)))
        optional = [b"\x02" + struct.pack("!I", 2**32 - 1), b"\x03" + packets.text(random.choice(TEXTS)), b"\x08" + packets.text("$a//"), b"\x09\x00\x01\xff"]
        properties = b"".join(random.sample(optional, random.randint(0, 4))) + b"".join(packets.user_property(*it) for it in pairs)
        client.publish(topic, random.choice(PAYLOADS), properties)
        ids.append(node.api.messages(topic, limit=1)["messages"][0]["id"])
    client.close()


def without_references(dump: str) -> list[str]:
    """An import gives new ids, so a property that holds an old one may be dumped in another form."""
    lines = parse_lines(dump)
    for line in lines:
        line.pop("event_target", None)
        line["user_properties"] = [pair for pair in line.get("user_properties", []) if len(pair[1]) != 20]
        # An edit's lifetime is cut to that of its original.
        line["expiry_s"] = "edits" not in line and line.get("expiry_s")
    return without_ids("\n".join(map(json.dumps, lines)))


@pytest.mark.long
@pytest.mark.parametrize(("start", "element", "end", "cause"), [
    ("", '"":1,', '"a":1', "more than 100 fields"),
    ('"mentions":[', "1,", "1]", "at most 50 users"),
    ('"mentions":[', "null,", "1]", None),
    ('"user_properties":[', '["a","b"],', '["",""]]', "larger than 8 MiB"),
    ('"user_properties":{', '"":1,', '"":1}', "larger than 8 MiB"),
    ('"payload":', "[", "", "invalid JSON"),
    ('"sender":"', "\\n", '"', "longer than 65,535 bytes"),
])
def test_a_long_line_of_any_shape_takes_bounded_memory(magpie, tmp_path, start, element, end, cause):
    rule = '{"type":"rule","filter":"a","for_s":3153600000}\n'
    file = tmp_path / "line.jsonl"
    with file.open("w") as lines:
        lines.write(rule + '{"type":"message","topic":"a","time_ms":1,' + start)
        lines.writelines(element * 1000 for _ in range(LINE_BYTES // len(element) // 1000))
        lines.write(end + "}\n")
    with subprocess.Popen([magpie, "import", file, "--dry-run"], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        errors = process.stderr.read()
        _, status, usage = os.wait4(process.pid, 0)
    assert (cause in errors) if cause else status == 0, errors
    assert usage.ru_maxrss << 10 < MEMORY_BYTES_MAX
