"""The sinks of docs/guides/sinks.md with a condition and a template write into ClickHouse, InfluxDB and a chat's webhook while a node is killed."""

import base64
import contextlib
import json
import os
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from kit import manual, programs, webhook
from kit.api import Json, path
from kit.cluster import STEADY, Cluster, Node, partition_of
from report import wait_until
from storage.sinks.databases import ClickHouse, InfluxDb, clickhouse, influxdb
from storage.sinks.operator_commands import Operator

pytestmark = [pytest.mark.long, pytest.mark.story]

GUIDE = "guides/sinks.md"
ROUNDS = 30
WITHIN_S = 120
COUNTERS = ("delivered", "dead_letters", "filtered", "expired", "missed", "skipped")
# A parser that rounds twice changes the last digit.
ALARM = 96.65009237804111
# Each is the note of one reading, and a part of the device name of another.
TEXTS = [
    "plain", 'a "quoted" word', "it's", "a,b=c d", " spaces ", "grüße 🌡", "# comment", "{{ id }} {% if x %}", "!", "line\u2028separator",
    "back\\slash", "ends with \\", '\\"', "\\n", "two\nlines", "carriage\r\nreturn", "tab\tand\0null",
    '", "temperature": 999, "extra": "', '"}\n{"id": "forged", "device": "forged", "temperature": 999, "note": "',
    "'); DROP TABLE readings; --", "\nINSERT INTO readings VALUES ('forged', 0, 'forged', 999, '')",
    '",extra=1,note="', "x,extra=1 temperature=999 1", '" 1\nforged temperature=999,note="', '\\" 1\nforged temperature=999 1\n',
]
NOT_JSON = [b"", b"hot", b'{"temperature": 99', b"{'temperature': 99}", b'{"temperature": NaN}', b'{"temperature": 99}\n{"temperature": 98}', b"\xff\xfe"]
NOT_ABOVE_30 = [{"temperature": it} for it in (30, -40.5, "99", "99,extra=1", True, None, [99], {"a": 99})] + [{}, 99, "text", [99]]


@dataclass
class Reading:
    device: str
    payload: bytes
    # The values of its row, if it is above the threshold.
    temperature: float | None = None
    note: str = ""
    is_json: bool = True
    id: str = ""
    time_ms: int = 0

    @property
    def topic(self) -> str:
        return f"sensors/{self.device}"

    @property
    def is_valid_tag(self) -> bool:
        return not re.search("[\\\\\x00-\x1f\u2028]", self.device)


def readings_of(round_number: int) -> list[Reading]:
    """Each reading has a device of its own, because InfluxDB merges the points of one device and one millisecond."""
    def hot(device: str, temperature: float, stored_note: str = "", **fields: object) -> Reading:
        return Reading(device, json.dumps({"temperature": temperature, **fields}, ensure_ascii=bool(round_number % 2)).encode(), temperature, stored_note)

    readings = [
        *(hot("note", 30.25 + round_number, text, note=text) for text in TEXTS),
        *(hot(re.sub("[#\0]", "", text), 31) for text in TEXTS),
        hot("object", 32, '{"a":["\\""]}', note={"a": ['"']}),
        hot("number", 33, "5", note=5, extra="is not stored"),
        *(Reading("invalid", payload, is_json=False) for payload in NOT_JSON),
        *(Reading("cold", json.dumps(value).encode()) for value in NOT_ABOVE_30),
    ]
    if round_number % 10 == 0:
        readings.append(hot('boiler "B"\n', ALARM))
    return [replace(it, device=f"{round_number}-{number} {it.device}") for number, it in enumerate(readings)]


@dataclass
class Plant:
    cluster: Cluster
    clickhouse: ClickHouse
    influxdb: InfluxDb
    # The content type and the body of each request to the chat.
    posts: list[tuple[str, bytes]]

    def __post_init__(self) -> None:
        self.operator, self.node = Operator(self.cluster), self.cluster.nodes[0]
        self.readings = list[Reading]()
        (self.cluster.home / "magpie").symlink_to(self.cluster.magpie)

    def type(self, block: str) -> str:
        """Runs a block of the guide against this test's ports."""
        block = block.replace(":8123", f":{self.clickhouse.port}").replace(":8086", f":{self.influxdb.port}")
        variables = self.node.ctl_variables | {"PATH": f"{self.cluster.home}:{os.environ['PATH']}"}
        return programs.output(["bash", "-ec", block], variables=variables, cwd=self.cluster.home)

    def publish(self, readings: list[Reading]) -> None:
        """Retries during a failover. The idempotency keys keep a retry from adding a message."""
        messages = [
            {"topic": it.topic, "payload_base64": base64.b64encode(it.payload).decode(), "qos": 1, "key": str(len(self.readings) + number)}
            for number, it in enumerate(readings)
        ]

        def is_accepted() -> bool:
            response = self.node.api.attempt("POST", "/publish", {"messages": messages})
            assert response.status in (200, 503), response.text
            for reading, result in zip(readings, response.json.get("results", []), strict=False):
                reading.id = result.get("id") or reading.id
            return all(it.id for it in readings)

        wait_until("the readings are accepted", WITHIN_S, is_accepted, every=0.2)
        self.readings += readings

    def history(self, topic: str) -> list[Json]:
        return [it for page in self.node.api.pages(path("messages", topic), "before", limit=1000) for it in page["messages"]]

    def check_sink(self, name: str, delivered: list[Reading], failures: dict[str, str]) -> None:
        """Checks the counters and the dead letters. `failures` has the reason for each id, besides the payloads that are not JSON."""
        failures = failures | {it.id: "the payload is not JSON" for it in self.readings if not it.is_json}
        expected = [len(delivered), len(failures), len(self.readings) - len(delivered) - len(failures), 0, 0, 0]
        status = self.operator.status(name)
        assert [status[it] for it in COUNTERS] == expected and status["pause_reason"] is None, status
        header, *rows = (re.split(r" {2,}", line) for line in self.operator.sink("list").splitlines())
        shown = dict(zip(header, next(row for row in rows if row[0] == name), strict=True))
        assert [int(shown[it.upper().replace("_", " ")]) for it in COUNTERS] == expected, shown

        topic = f"$events/dead-letters/{name}"
        wait_until("the dead letters are in history", WITHIN_S, lambda: len(self.history(topic)) >= len(failures), every=0.5)
        letters = [(dict(it["user_properties"]), payload_of(it)) for it in self.history(topic)]
        found = Counter((it["magpie-original-id"], it["magpie-original-topic"], payload) for it, payload in letters)
        assert found == Counter((it.id, it.topic, it.payload) for it in self.readings if it.id in failures)
        assert [it for it, _ in letters if failures[it["magpie-original-id"]] not in it["magpie-reason"]] == []
        kept = [it["id"] for page in self.node.api.pages("/dead-letters", sink=name) for it in page["letters"]]
        assert sorted(kept) == sorted(failures)


def payload_of(message: Json) -> bytes:
    return base64.b64decode(message["payload_base64"]) if message.get("payload_base64") else message["payload"].encode()


def partitions_led_by(node: Node) -> set[int]:
    return {int(group) for group in node.leads() - {"control"}}


@pytest.fixture(scope="module")
def plant(magpie: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plant]:
    posts = list[tuple[str, bytes]]()

    def take(headers, body: bytes) -> int:
        """Refuses an empty body, as chats do."""
        posts.extend([(headers["Content-Type"], body)] if body else [])
        return 200 if body else 400

    with contextlib.ExitStack() as stack:
        databases = [stack.enter_context(server(tmp_path_factory.mktemp(server.__name__))) for server in (clickhouse, influxdb)]
        chat = stack.enter_context(webhook.receiving_with_headers(take))
        plant = Plant(stack.enter_context(Cluster(magpie, 3, STEADY)), *databases, posts)
        plant.operator.file("chat.url", chat)
        plant.node.api.keep_history("$events/dead-letters/#")
        for heading in ("Write into ClickHouse", "Write into InfluxDB", "Post alarms to a chat"):
            plant.type("".join(manual.blocks(GUIDE, "sh", heading)))
        yield plant


def test_the_preview_is_that_of_the_guide_and_a_failing_sample_changes_nothing(plant: Plant) -> None:
    def words(text: str) -> list[str]:
        return re.sub(r"\b([0-9a-z]{20}|\d{10})\b", "*", text).split()

    (command,), (shown,) = (manual.blocks(GUIDE, language, "Preview a condition and a template") for language in ("sh", "text"))
    assert words(plant.type(command))[-len(words(shown)):] == words(shown)
    before = plant.operator.status("clickhouse")["where"]
    plant.operator.refused("the payload is not JSON", "set", "clickhouse", "--where", "json.other > 1", "--sample", "hot")
    assert plant.operator.status("clickhouse")["where"] == before


def test_the_sinks_pass_all_readings_although_a_leader_is_killed(plant: Plant) -> None:
    """The node dies directly after an acknowledgement, when its sinks have yet to commit their progress, and it stays down."""
    wait_until("another node leads a partition", WITHIN_S, lambda: any(map(partitions_led_by, plant.cluster.others(plant.node))))
    plant.node.api.keep_history("sensors/+")
    for number in range(ROUNDS):
        is_fatal = number == ROUNDS // 3
        if is_fatal:
            wait_until("ClickHouse has rows", WITHIN_S, lambda: plant.clickhouse.rows("SELECT id FROM readings LIMIT 1"))
            victim = max(plant.cluster.others(plant.node), key=lambda it: len(partitions_led_by(it)))
            led = partitions_led_by(victim)
        plant.publish(readings := readings_of(number))
        if is_fatal:
            victim.kill()
            assert led & {partition_of(it.topic, int(STEADY["MAGPIE_PARTITIONS"])) for it in readings if it.temperature}, "the node had nothing to send"

    def is_done(name: str) -> bool:
        status = plant.operator.status(name)
        return status["complete"] and status["lag_messages"] == 0 and sum(status[it] for it in COUNTERS) >= len(plant.readings)

    for name in ("clickhouse", "influx", "alarms"):
        wait_until(f"{name} has passed all readings", WITHIN_S, lambda name=name: is_done(name), every=0.5)
    for reading in plant.readings:
        if reading.temperature:
            (stored,) = plant.history(reading.topic)
            reading.time_ms = stored["published_ms"]


def test_clickhouse_has_exactly_the_readings_above_the_threshold(plant: Plant) -> None:
    hot = [it for it in plant.readings if it.temperature]
    expected = Counter((it.id, it.time_ms // 1000, it.device, round(it.temperature, 2), it.note) for it in hot)
    # ClickHouse 18.16 does not parse long numbers exactly.
    columns = "id, toUInt32(time), device, round(temperature, 2), note"
    # FINAL alone would hide a wrong row behind a duplicate.
    for query in (f"SELECT {columns} FROM readings FINAL", f"SELECT DISTINCT {columns} FROM readings"):
        assert Counter(tuple(row.values()) for row in plant.clickhouse.rows(query)) == expected
    assert plant.clickhouse.rows("SHOW TABLES") == [{"name": "readings"}]
    plant.check_sink("clickhouse", hot, {})


def test_influxdb_has_exactly_those_whose_device_can_be_a_tag(plant: Plant) -> None:
    hot = [it for it in plant.readings if it.temperature]
    stored = [it for it in hot if it.is_valid_tag]
    # This query would also return any other measurement, tag or field.
    (series,) = plant.influxdb.series("SELECT * FROM /.*/", "sensors")
    assert (series["name"], series["columns"]) == ("readings", ["time", "device", "note", "temperature"])
    expected = Counter((it.time_ms, it.device, it.note.replace("\n", r"\n").replace("\r", r"\r"), it.temperature) for it in stored)
    assert Counter(map(tuple, series["values"])) == expected
    plant.check_sink("influx", stored, {it.id: "has a backslash or a control character" for it in hot if not it.is_valid_tag})


def test_the_chat_gets_one_object_for_each_alarm(plant: Plant) -> None:
    alarms = [it for it in plant.readings if it.temperature and it.temperature > 90]
    posts = {(content_type, *json.loads(body).items()) for content_type, body in plant.posts}
    assert alarms and posts == {("application/json", ("text", f"{it.device} is at {ALARM} °C")) for it in alarms}
    plant.check_sink("alarms", alarms, {})
