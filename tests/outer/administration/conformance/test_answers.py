from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from random import Random

import pytest

from kit import webhook
from kit.cluster import CALM, Cluster
from kit.mqtt.blocking import Client
from report import check, say

from .document import CheckedApi, Operation, Request
from .generated import Generator
from .stored import PAYLOADS, PROPERTIES, U64_MAX, awkward_data, publish

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

SETTINGS = {"cluster.delayed": True, "cluster.events": True, "cluster.connection_events": True}
STREAMS = {"trace": {"topic": "#", "payload": True}, "streamTopicTree": {"filter": "#"}}
# These need an older data format, a second node, or a message that has blocked a sink for a while.
NEED_NO_SUCCESS = {"beginUpgrade", "cancelUpgrade", "removeNode", "skipSinkMessage"}


def is_generated(operation: Operation) -> bool:
    """A request that can name a destination, or that changes the cluster itself, gets only fixed inputs."""
    changes_cluster = operation.method != "GET" and operation.described["tags"] == ["Cluster"]
    return not changes_cluster and operation.id not in ("addSink", "changeSink", *STREAMS)


def add_sinks(api: CheckedApi, url: str) -> None:
    """The receiver refuses every message, so the sinks have errors to show."""
    for name, fields in (
        ("plain", {"from": "all"}),
        ("shaped", {"body": "{{ payload }}", "body_format": "text", "where": "qos > 0", "sample": "\0🐦", "batch": 10, "headers": {"X-A": "b"}}),
        ("large", {"bytes_max": U64_MAX}),
        ("fast", {"rate": U64_MAX}),
    ):
        api.call("addSink", Request({"name": name}, body={"url": url, "filters": ["chat/#"], "probe": False, **fields}))
    api.call("changeSink", Request({"name": "plain"}, body={"timeout_ms": 60_000, "probe": False}))


def read_streams(api: CheckedApi, writer: Client) -> None:
    for name, query in STREAMS.items():
        with ThreadPoolExecutor(1) as pool:
            lines = pool.submit(api.call, name, Request(query=query | {"seconds": 3}))
            while not lines.done():
                for payload in PAYLOADS:
                    publish(writer, f"live/🐦/{len(payload)}", payload, PROPERTIES[1])
        assert any(line.get("topic") or line.get("topics") for line in lines.result() or []), f"{name} has shown no message"


def configure(api: CheckedApi) -> None:
    """The only destinations in the export are those of `add_sinks`."""
    [exported] = api.call("exportConfiguration", Request())
    for name in ("previewConfiguration", "applyConfiguration"):
        api.call(name, Request(body=exported["configuration"]))
        api.call(name, Request(body={"history": {"declared/🐦/#": {"for_s": 60}}, "settings": {"cluster.delayed": True}}))


def administer(api: CheckedApi) -> None:
    api.call("changeSettings", Request(body={"set": {"cluster.user_sessions_max": 1000}}))
    api.call("setReplicationFactor", Request(body={"factor": 3}))
    for started_ms in (None, U64_MAX):
        api.call("recordBackup", Request(body={"started_ms": started_ms}))
    [last] = api.call("getLastBackup", Request())
    api.call("takeBackupPart", Request(body={"cluster_id": last["cluster_id"], "started_ms": 1, "omits_history": False, "partition": 0, "index": 1}))
    api.call("removeNode", Request({"id": "0"}))
    api.call("rebalance", Request(body={}))
    for name in (
        "takeBackup", "restoreHistory", "giveUpAwaitedHistory", "giveUpMissingFiles", "beginUpgrade", "cancelUpgrade", "reload", "drainNode", "getStatus",
        "undrainNode",
    ):
        api.call(name, Request())


def test_every_answer_conforms_to_the_document(magpie: Path, random: Random, parameter: Callable[[str, int], int]) -> None:
    cluster = Cluster(magpie, 1, CALM, SETTINGS).with_chats()
    with webhook.receiving(lambda _: 503) as url, cluster, awkward_data(cluster.nodes[0]) as writer:
        api = CheckedApi(cluster.nodes[0].api)
        generator = Generator(api, random, parameter("cases", 15))
        add_sinks(api, url)
        read_streams(api, writer)
        api.call("addUser", Request({"name": "reader"}, body={"no_password": True, "limits": {"publish_bytes_rate": U64_MAX}}))
        api.call("addRules", Request(body={"effect": "allow", "action": "all", "who": "everybody", "pattern": "#"}))
        generated = [operation for operation in api.operations.values() if is_generated(operation)]
        reads, writes, deletes = ([it for it in generated if it.method in methods] for methods in (["GET"], ["POST", "PUT"], ["DELETE"]))
        # Reads show what each kind of change has stored. In reverse order, parts are deleted before their owners.
        for operations in (reads, writes, reads, deletes[::-1], reads):
            # This comes first, because many random changes may leave nothing to succeed on.
            for operation in operations:
                if operation.id not in NEED_NO_SUCCESS:
                    generator.succeed(operation)
            for operation in operations:
                generator.exercise(operation)
            if operations is reads:
                configure(api)
        administer(api)
    say(f"       {api.count} answers were validated")
    check(not api.violations, "\n".join(f"{violation}\n    {example}" for violation, example in api.violations.items()))
    assert not api.operations.keys() - api.succeeded - NEED_NO_SUCCESS, "only the errors of these operations were validated"
