"""Pipelined SUBSCRIBE packets with one filter each."""

import json
import statistics

import pytest

import packets
from kit import programs
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from scale.costs.meters import partition_entries
from scale.costs.tap import Tap

pytestmark = pytest.mark.release

RUNS = 3
SESSIONS = 10
PIPELINED = 100


def test_pipelined_subscribes_share_log_entries(magpie, record):
    cpu_us = []
    for _ in range(RUNS):
        # Each run gets a new node, which has no routes of an earlier run to withdraw.
        with Cluster(magpie, 1) as cluster:
            cpu_us.append(bench(cluster.nodes[0]))
    record("CPU of a pipelined SUBSCRIBE with one filter", statistics.median(cpu_us), "us")
    with Cluster(magpie, 1) as cluster:
        entries = entries_per_session(cluster.nodes[0])
    # One is the commit. The rest allows for the progress reports meanwhile.
    record(f"log entries for {PIPELINED} of them in a persistent session", entries, at_most=4)


def test_wildcard_filters_share_one_query_for_each_partition(magpie, record):
    """Most partitions have no replica on the subscriber's node. One filter has retained messages."""
    partitions = 8
    topics = [f"device/7/{number}" for number in range(2 * partitions)]
    cluster = Cluster(magpie, settings={"replication_factor": 1, "partitions": partitions})
    with Tap(cluster) as tap, cluster:
        client = Client(cluster.nodes[0].mqtt, "device", 4)
        client.send(b"".join(packets.publish(topic, b"on", 1, number, 4, retain=True) for number, topic in enumerate(topics, 1)))
        client.await_acknowledgements(len(topics))
        with tap.recording() as recorded:
            client.subscribe(*(f"device/{number}/+" for number in range(PIPELINED)))
            received = [client.receive(packets.PUBLISH).topic for _ in topics]
    assert sorted(received) == sorted(topics)
    queries = sum(it.is_request and it.method.endswith("/Retained") for it in recorded)
    assert queries > 0, "no partition was on another node"
    # Each partition gets one test, and one query for the page that is not empty.
    record(f"queries of retained messages for {PIPELINED} wildcard filters", queries, at_most=2 * partitions)


def bench(node: Node) -> float:
    target = ["--hosts", f"{node.host}:{node.mqtt}", "--pid", str(node.process.pid)]
    output = programs.output([node.magpie, "bench", "subscribe", *target, "--json"])
    return float(json.loads(output)["servers_cpu_us_per_subscription"])


def entries_per_session(node: Node) -> float:
    clients = [Client(node.mqtt, f"device{number}", 4, clean=False) for number in range(SESSIONS)]
    ids = range(1, PIPELINED + 1)
    before = partition_entries(node)
    # They take turns, so that no two sessions share an entry.
    for client in clients:
        client.send(b"".join(packets.subscribe([f"chat/{it}"], it, qos=1, version=4) for it in ids))
        answers = [client.expect(packets.SUBACK) for _ in ids]
        assert answers == [bytes((0, it, 1)) for it in ids], f"SUBACKs are refused or out of order: {answers}"
    entries = partition_entries(node) - before
    assert entries >= SESSIONS, f"{entries} entries cannot hold the commits of {SESSIONS} sessions"
    for client in clients:
        client.close()
    return entries / SESSIONS
