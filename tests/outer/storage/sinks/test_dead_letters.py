"""A sink keeps its dead letters, collects again after a suspension, and lets its batches fill up."""

import contextlib
import json
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from kit import manual, webhook
from kit.api import Json
from kit.cluster import Cluster, Node
from report import wait_until

PATIENCE_S = 60


@dataclass
class Receiver:
    """Answers with `status`, and rejects every batch that has a payload beginning with `bad`."""

    status: int = 200
    bad: str = "\0"
    batches: list[list[Json]] = field(default_factory=list)

    def take(self, body: bytes) -> int:
        events = json.loads(body)
        status = 400 if any(str(it["data"]).startswith(self.bad) for it in events) else self.status
        self.batches += [events] * (status == 200 and bool(events))
        return status

    def payloads(self) -> list[str]:
        return [it["data"] for batch in self.batches for it in batch]


@pytest.fixture(scope="module")
def node(magpie: Path) -> Iterator[Node]:
    with Cluster(magpie, 1) as cluster:
        yield cluster.nodes[0]


@contextlib.contextmanager
def sink(node: Node, *options: str) -> Iterator[Receiver]:
    receiver = Receiver()
    with webhook.receiving(receiver.take) as url:
        node.ctl("sink", "add", "archive", "--filter", "sent/#", "--url", url, "--batch", 50, *options)
        try:
            yield receiver
        finally:
            node.ctl("sink", "remove", "archive", "--yes")


def await_sink(node: Node, **figures: object) -> None:
    wait_until(f"the sink has {figures}", PATIENCE_S, lambda: figures.items() <= node.api.get("/sinks")["sinks"][0].items(), every=0.1)


def await_alarm(node: Node, kind: str) -> str:
    wait_until(f"{kind} is raised", PATIENCE_S, lambda: kind in {it["kind"] for it in node.api.alarms()}, every=0.2)
    return next(it["text"] for it in node.api.alarms() if it["kind"] == kind)


def test_a_retry_restores_the_messages_and_stops_at_one_that_fails_again(node: Node) -> None:
    show, retry = (line.split()[2:] for line in manual.blocks("guides/sinks.md", "sh", "Keep dead letters")[0].splitlines())
    with sink(node) as receiver:
        receiver.bad = "bad"
        texts = ["bad first", "bad always", "bad always 2", "bad last"]
        ids = [node.api.publish("sent/a", it, retain=True, expiry_s=3600, user_properties={"k": "v"}) for it in texts]
        await_sink(node, dead_letters_kept=4)
        await_alarm(node, "dead_letters_waiting")
        assert re.findall(r"^(\w{20}) +sent/a .* answered 400", node.ctl(*show).stdout, re.MULTILINE) == ids
        published_ms = node.api.get("/dead-letters", sink="archive")["letters"][0]["published_ms"]

        receiver.bad = "bad always"
        assert f"message {ids[1]} has failed again" in node.ctl(*retry, code=1).stderr
        ((event,),) = receiver.batches
        assert [event[it] for it in ("id", "subject", "retain", "userproperties")] == [ids[0], "sent/a", False, '[["k","v"]]']
        assert event["time"].endswith(f"{published_ms % 1000:03}Z") and abs(event["expiryinterval"] - 3600) <= 1
        assert f"the oldest is {ids[1]}" in node.ctl("dead-letters", "drop", "--sink", "archive", "--id", ids[2], code=1).stderr
        node.ctl("dead-letters", "drop", "--sink", "archive", "--id", ids[1])
        receiver.status, receiver.bad = 503, "\0"
        assert "when the receiver works" in node.ctl(*retry, "--drop-failed", code=1).stderr
        receiver.status, receiver.bad = 200, "bad always"
        assert "1 retried, 1 dropped" in node.ctl(*retry, "--drop-failed").stdout
        assert receiver.payloads() == ["bad first", "bad last"]
        await_sink(node, dead_letters_kept=0, dead_letters=4)


def test_full_dead_letters_raise_an_alarm_and_have_space_again_after_a_drop(node: Node) -> None:
    with sink(node, "--dead-letter-bytes", "4KiB") as receiver:
        receiver.bad = "bad"
        node.api.publish("sent/a", "bad" + "x" * 5000)
        await_alarm(node, "dead_letters_full")
        wait_until("a letter is missed", PATIENCE_S, lambda: node.api.publish("sent/a", "bad") and node.api.metric("magpie_dead_letters_missed_total"), every=0.5)
        node.ctl("dead-letters", "drop", "--sink", "archive")
        await_sink(node, dead_letters_full=False, dead_letters_kept=0)
        wait_until("a letter is kept", PATIENCE_S, lambda: node.api.publish("sent/a", "bad") and node.api.get("/dead-letters", sink="archive")["letters"], every=0.5)


def test_a_suspended_sink_collects_again_and_names_its_gap(node: Node) -> None:
    with sink(node, "--bytes", "64KiB") as receiver:
        receiver.status = 503
        wait_until("a message is missed", PATIENCE_S, lambda: node.api.publish("sent/a", "x" * 30_000) and node.api.get("/sinks")["sinks"][0]["missed"], every=0.3)
        receiver.status = 200
        await_sink(node, suspended=False, lag_messages=0)
        wait_until("a new message arrives", PATIENCE_S, lambda: node.api.publish("sent/a", "new") and "new" in receiver.payloads(), every=0.3)
        assert re.search(r"--from \d{4}-\S+Z", await_alarm(node, "sink_suspended"))
        node.ctl("sink", "resume", "archive")
        assert "sink_suspended" not in {it["kind"] for it in node.api.alarms()}


def test_a_batch_waits_until_it_is_full(node: Node) -> None:
    with sink(node, "--batch-wait", "1m") as receiver:
        for number in range(50):
            node.api.publish("sent/a", f"m{number}")
        wait_until("the batch arrives", PATIENCE_S, lambda: receiver.batches)
        assert [len(it) for it in receiver.batches] == [50]
        node.ctl("sink", "set", "archive", "--batch-wait", "300ms")
        node.api.publish("sent/a", "alone")
        wait_until("a single message arrives too", PATIENCE_S, lambda: "alone" in receiver.payloads())
