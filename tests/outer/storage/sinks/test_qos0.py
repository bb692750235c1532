"""QoS 0 messages in history and sinks, from the operator's commands to each reader. The simulation covers faults, order and erasure."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import packets
from kit import logins, programs, webhook
from kit.api import Json
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until
from storage.sinks.kafka import MockCluster, StrictGate
from storage.sinks.operator_commands import WITHIN_S, new_secret
from storage.sinks.postgres import ExampleReceiver, Postgres


@pytest.fixture(scope="module")
def cluster(magpie: Path) -> Iterator[Cluster]:
    settings = {
        "partitions": 2, "auth.jwt_superuser_claim": "root", "cluster.qos0_buffer_bytes": "64KiB",
        "cluster.member_push_filters": "chat/#", "cluster.push_delay": "1s", "cluster.push_interval": "1s",
    }
    with Cluster(magpie, 1, CALM, settings).with_chats() as cluster:
        yield cluster


@pytest.fixture
def node(cluster: Cluster) -> Node:
    return cluster.nodes[0]


def connect(node: Node, user: str, **options: object) -> contextlib.closing[Client]:
    return contextlib.closing(Client(node.mqtt, user, username=user, password=logins.token({"sub": user, "root": True}), **options))


def measure(node: Node, topic: str, *payloads: bytes, user: str = "sensor", retain: bool = False) -> None:
    """Publishes at QoS 0, and returns when the messages are stored or dropped."""
    with connect(node, user) as sensor:
        sensor.send(b"".join(packets.publish(topic, payload, retain=retain) for payload in payloads))
        sensor.disconnect()
    # The next connection of a client follows the copies of its earlier one.
    with connect(node, user) as sensor:
        sensor.disconnect()


def history(node: Node, topic: str) -> list[str]:
    """The payloads, oldest first. Both directions must agree."""
    forwards = node.api.messages(topic, limit=1000, **{"from": 1})["messages"]
    assert forwards == node.api.messages(topic, limit=1000)["messages"][::-1]
    return [message["payload"] for message in forwards]


@contextlib.contextmanager
def sink(node: Node, name: str, *options: object) -> Iterator[list[Json]]:
    """Yields the events that its receiver gets."""
    events: list[Json] = []

    def take(body: bytes) -> int:
        events.extend(json.loads(body))
        return 204

    with webhook.receiving(take) as url:
        node.ctl("sink", "add", name, "--url", url, "--batch", 100, *options)
        yield events
        node.ctl("sink", "remove", name)


def data_until(events: list[Json], last: str) -> list[str]:
    wait_until(f"the sink has sent {last}", WITHIN_S, lambda: last in [event["data"] for event in events])
    return [event["data"] for event in events]


def test_only_a_rule_or_a_sink_with_the_option_stores_a_reading(node: Node) -> None:
    node.ctl("history", "set", "a/#", "--for", "1d")
    with sink(node, "changing", "--filter", "a/#") as changing, sink(node, "plain", "--filter", "a/#") as plain:
        for payload, option in [(b"before", "false"), (b"first", "true"), (b"between", "false"), (b"second", "true")]:
            node.ctl("history", "set", "a/+", "--for", "1d", f"--qos0={option}")
            node.ctl("sink", "set", "changing", f"--qos0={option}")
            measure(node, "a/b", payload)
        node.api.publish("a/b", "end")
        assert history(node, "a/b") == data_until(changing, "end") == ["first", "second", "end"]
        assert [event["qos"] for event in changing] == [0, 0, 1]
        assert data_until(plain, "end") == ["end"]
        assert {it["name"]: it["skipped"] for it in node.api.get("/sinks")["sinks"]} == {"changing": 2, "plain": 4}

    from_history = ("--filter", "a/#", "--from", "all")
    with sink(node, "late", *from_history, "--qos0") as late, sink(node, "late-plain", *from_history) as plain:
        assert data_until(late, "end") == ["first", "second", "end"]
        assert data_until(plain, "end") == ["end"]

    # Two rules have stored the readings of different times.
    node.ctl("history", "set", "a/+", "--for", "1d", "--qos0=false")
    node.ctl("history", "set", "a/#", "--for", "1d", "--qos0")
    measure(node, "a/b", b"third")
    assert history(node, "a/b") == ["first", "second", "end", "third"]
    node.ctl("history", "remove", "a/+")
    assert history(node, "a/b") == ["end", "third"]


def test_every_source_is_stored_once_and_no_subscriber_gets_the_copy(node: Node) -> None:
    node.api.keep_history("b/#", qos0=True)
    with connect(node, "reader") as reader, connect(node, "worker") as worker:
        reader.subscribe("b/#", qos=1)
        worker.subscribe("$share/workers/b/#", qos=1)
        measure(node, "b/c", b"retained", retain=True)
        node.api.publish("b/c", "http", qos=0)
        with connect(node, "dying", will=("b/c", b"will", 0, False)):
            pass
        for subscriber in (reader, worker):
            assert [subscriber.receive().payload for _ in range(3)] == [b"retained", b"http", b"will"]
        node.api.publish("b/c", "end")
        for subscriber in (reader, worker):
            assert subscriber.receive().payload == b"end"
    assert history(node, "b/c") == ["retained", "http", "will", "end"]

    # The copy of the first message is committed after the second message.
    with connect(node, "sensor") as sensor:
        sensor.send(packets.publish("b/state", b"old", retain=True) + packets.publish("b/state", b"new", 1, retain=True))
        sensor.receive(packets.PUBACK)
    wait_until("the copy is stored", WITHIN_S, lambda: len(node.api.messages("b/state")["messages"]) == 2)
    with connect(node, "reader") as reader:
        reader.subscribe("b/state")
        assert reader.receive().payload == b"new"


def test_a_resumed_replay_repeats_no_reading_and_says_so(node: Node) -> None:
    node.api.keep_history("c", qos0=True)
    measure(node, "c", b"reading")
    node.api.publish("c", "unacknowledged")
    persistent = {"clean": False, "properties": packets.session_expiry(60)}
    with connect(node, "replayer", **persistent) as replayer:
        replayer.subscribe("$from/all/c", qos=1)
        assert [(it.payload, it.qos) for it in (replayer.receive(), replayer.receive())] == [(b"reading", 0), (b"unacknowledged", 1)]
        replayer.disconnect()
    with connect(node, "replayer", **persistent) as replayer:
        resent = replayer.receive()
        replayer.send(packets.acknowledge(packets.PUBACK, resent.packet_id))
        notice = replayer.receive()
        assert json.loads(notice.payload)["reason"] == "interrupted"
        replayer.send(packets.acknowledge(packets.PUBACK, notice.packet_id))
        node.api.publish("c", "end")
        assert [resent.payload, replayer.receive().payload] == [b"unacknowledged", b"end"]


def test_a_later_round_of_a_replay_leaves_out_the_live_readings(node: Node) -> None:
    node.api.keep_history("long", qos0=True)
    with connect(node, "writer") as writer:
        writer.publish_all([("long", b"old")] * 1001)
    with connect(node, "slow", clean=False, properties=packets.session_expiry(60)) as slow:
        slow.subscribe("$from/all/long", qos=1)
        # The replay waits for the acknowledgements of its first step.
        measure(node, "long", b"reading")
        node.api.publish("long", "end")
        payloads = []
        while (message := slow.receive()).payload != b"end":
            payloads.append(message.payload)
            if message.qos:
                slow.send(packets.acknowledge(packets.PUBACK, message.packet_id))
    assert sorted(payloads) == [b"old"] * 1001 + [b"reading"]


def test_a_reading_in_a_chat_is_quiet(node: Node) -> None:
    node.api.keep_history("chat/#", qos0=True)
    node.api.join([("ben", "chat/1")])
    with connect(node, "backend") as backend:
        backend.subscribe("$events/push/#")
        measure(node, "chat/1", b"typing")
        message = node.api.publish("chat/1", "hello")
        measure(node, "chat/1", b"typing")
        event = json.loads(backend.receive().payload)
    assert (event["id"], event["count"]) == (message, 1)
    (chat,) = node.api.chats("ben")["chats"]
    assert (chat["unread"], chat["newest"]["payload"]) == (1, "hello")


def test_each_reading_of_a_flood_is_stored_or_counted(node: Node) -> None:
    def dropped(reason: str) -> float:
        return node.api.metric("magpie_qos0_dropped_total", reason=reason)

    node.api.keep_history("flood", qos0=True)
    # One read from the socket has more of these than the buffer holds.
    measure(node, "flood", *[b"x"] * 1000)
    assert dropped("overflow") > 0
    assert len(history(node, "flood")) + dropped("overflow") == 1000
    assert node.api.messages("flood", limit=1000)["gap"]
    assert node.api.metric("magpie_qos0_buffer_bytes") == 0

    node.api.keep_history("quota", qos0=True, user_bytes_per_day=1024)
    measure(node, "quota", *[b"x" * 400] * 5)
    measure(node, "quota", b"other", user="other")
    assert history(node, "quota") == ["x" * 400] * 2 + ["other"]
    assert dropped("history_quota") == 3


def test_the_example_receiver_and_kafka_get_readings(node: Node, tmp_path: Path) -> None:
    secret_file = tmp_path / "secret"
    secret_file.write_text(new_secret())
    with Postgres() as postgres, ExampleReceiver(postgres, secret_file) as receiver, MockCluster() as kafka, StrictGate("127.0.0.1", kafka.port) as gate:
        url = f"http://127.0.0.1:{receiver.port}/events"
        node.ctl("sink", "add", "postgres", "--filter", "d", "--qos0", "--url", url, "--secret-file", secret_file, "--batch", 500)
        node.ctl("sink", "add", "kafka", "--filter", "e", "--qos0", "--url", gate.url)
        measure(node, "d", b'{"celsius": 21.5}', b"21.5", b"21.5", b"\x08\x00\xff")
        measure(node, "e", b"21.5")
        wait_until("the rows arrive", WITHIN_S, lambda: len(postgres.query("SELECT id FROM messages")) == 4)
        rows = postgres.query("SELECT data, data_binary FROM messages WHERE (topic, sender, qos) = ('d', 'sensor', 0) ORDER BY id")
        assert rows == [({"celsius": 21.5}, None), (21.5, None), (21.5, None), (None, b"\x08\x00\xff")]
        wait_until("the record arrives", WITHIN_S, lambda: [record["payload"] for record in kafka.records] == ["21.5"])
        for name in ("postgres", "kafka"):
            node.ctl("sink", "remove", name)


def test_export_and_apply_carry_the_option(node: Node, tmp_path: Path) -> None:
    def options() -> list[bool]:
        (rule,) = (it for it in node.api.get("/history-rules")["rules"] if it["filter"] == "f")
        return [rule["qos0"], node.api.get("/sinks")["sinks"][0]["qos0"]]

    node.api.keep_history("f", qos0=True)
    with sink(node, "exported", "--filter", "f", "--qos0"):
        exported = node.ctl("export").stdout
        for text, expected in [(exported.replace("qos0 = true\n", ""), False), (exported, True)]:
            (tmp_path / "cluster.toml").write_text(text)
            node.ctl("apply", tmp_path / "cluster.toml")
            assert options() == [expected] * 2


def test_readings_survive_a_graceful_stop_and_a_dump_with_its_import(magpie: Path, node: Node, tmp_path: Path) -> None:
    node.api.keep_history("g", qos0=True)
    node.api.keep_history("g/#")
    node.api.publish("g", "last", qos=0)
    node.stop()
    node.start()
    wait_until("the node is ready", WITHIN_S, node.is_ready)
    assert history(node, "g") == ["last"]

    dump = tmp_path / "dump.jsonl"
    dump.write_text(node.ctl("dump", "--topic", "g").stdout)
    programs.run([magpie, "import", dump, "--partitions", 2, "--to", tmp_path / "imported"])
    copy = Cluster(magpie, 1, CALM, {"partitions": 2})
    with copy.restored(tmp_path / "imported"):
        assert history(copy.nodes[0], "g") == ["last"]
        copy.nodes[0].ctl("history", "remove", "g")
        assert history(copy.nodes[0], "g") == []

    # A dumped reading needs no rule with the option, but any other does. A line without `retain` is not from a dump.
    dump.write_text(dump.read_text().replace('"qos0":true', '"qos0":false'))
    dry_run = [magpie, "import", dump, "--dry-run", "--partitions", 2]
    programs.run(dry_run)
    dump.write_text(dump.read_text().replace('"retain":false,', ""))
    refused = programs.run(dry_run, code=None)
    assert refused.returncode != 0 and "keeps the QoS 0 messages" in refused.stdout + refused.stderr
