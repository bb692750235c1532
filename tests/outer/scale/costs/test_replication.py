"""What nodes send each other for a commit, for a trim, and when one of them fails."""

import time
from collections import Counter

import pytest

from kit.chats import ask, device, marker_path
from kit.cluster import CALM, STEADY, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until
from scale.costs.meters import partition_entries
from scale.costs.tap import Tap, fields

pytestmark = pytest.mark.release

# Longer than the interval of checkpoints, so that even the control group could purge its log.
ABSENCE_S = 36
MISSED = 421
COMMITS = 500
CHATS = 64
LOG_RETAIN_S = 4
# The numbers of `TailChunk.entries` and `AppendRequest.entries`.
ENTRIES = 2
APPENDED = 4


def test_a_node_catches_up_without_a_snapshot(magpie, record):
    cluster = Cluster(magpie, defaults=STEADY, settings={"partitions": 8, "cluster.log_retain": f"{LOG_RETAIN_S}s"})
    with Tap(cluster) as tap, cluster:
        first, _, absent = cluster.nodes
        publisher = Client(first.mqtt, "publisher", 4, keep_alive_s=0)
        absent.kill()
        began = time.monotonic()
        with tap.recording() as messages:
            for number in range(MISSED):
                publisher.publish(f"chat/{number}", b"x")
                time.sleep(ABSENCE_S / MISSED)
            absent.start()
            synced(cluster)
        answered = Counter(it.method.rpartition("/")[2] for it in messages if not it.is_request)
        record(f"snapshots for a node that was away for 9 times `log_retain`, and missed {MISSED} messages: 9 groups", answered["Snapshot"], at_most=0)
        periods = (time.monotonic() - began) / LOG_RETAIN_S
        record("queries among these 8 partitions, which have no sessions, per `log_retain`", answered["Needed"] / periods, at_most=8 * 7)


def test_a_commit_sends_less_than_one_empty_tail_chunk(magpie, record):
    cluster = Cluster(magpie, 6, defaults=CALM)
    with Tap(cluster) as tap, cluster:
        synced(cluster)
        publisher = Client(cluster.nodes[0].mqtt, "publisher", 4)
        with tap.recording() as messages:
            for number in range(COMMITS):
                publisher.publish(f"chat/{number}", b"x")
        empty = sum(it.method.endswith("/Tail") and not it.is_request and ENTRIES not in fields(it.body) for it in messages)
        assert empty, "the tap has seen no tail"
        record("empty tail chunks per commit, on 6 nodes", empty / COMMITS, at_most=0.99)


def test_a_takeover_from_a_killed_node_takes_one_entry_per_partition(magpie, record):
    """Counts the entries that name the client, on their way to the only follower that is left."""
    cluster = Cluster(magpie, defaults=STEADY, settings={"partitions": 64, "cluster.down_after": "5m", "session.publish_deadline": "30s"})
    with Tap(cluster) as tap, cluster:
        first, _, killed = cluster.nodes
        synced(cluster)
        old = Client(killed.mqtt, "phone", 4)
        bystander = Client(first.mqtt, "bystander", 4, keep_alive_s=0)
        killed.kill()
        old.close()
        # Its SUBACK needs a leader in every partition.
        bystander.subscribe("#")
        settle(first)
        with tap.recording() as messages:
            new = Client(first.mqtt, "phone", 4, keep_alive_s=0)
            settle(first)
        new.close()
        appends = [fields(it.body) for it in messages if it.is_request and it.method.endswith("/StreamAppend")]
        entries = sum(b"phone" in entry for it in appends for entry in it[APPENDED])
        assert entries > 64, f"only {entries} entries for an attach and 64 fences"
        record("log entries for a clean session's takeover from a killed node, 64 partitions", entries, at_most=65)


def test_the_restart_of_another_node_causes_few_reads_for_watched_chats(magpie, record):
    """With one partition, a search of the log and a read of a chat's members are one read each."""
    with Cluster(magpie, settings={"partitions": 1}).with_chats() as cluster:
        first, _, killed = cluster.nodes
        first.api.keep_history()
        memberships = [(f"user{it}", f"chat/{it}") for it in range(CHATS)]
        first.api.join(memberships, receipts=True)
        watchers = [device(first, user) for user, _ in memberships]
        for watcher, (_, chat) in zip(watchers, memberships, strict=True):
            assert "members" in ask(watcher, chat, watch=True), f"{chat} is not watched"
        user, chat = memberships[0]
        killed.api.call("PUT", marker_path(user, chat), {"read": first.api.publish(chat)})
        settle(first)
        before = first.api.metric("magpie_partition_reads_total")

        def reads() -> float:
            return first.api.metric("magpie_partition_reads_total") - before

        killed.kill()
        wait_until("the marked chat is read again", 60, lambda: reads() >= 2, every=0.5)
        killed.start()
        synced(cluster)
        settle(first)
        record(f"reads of a node that watches {CHATS} chats, when another node restarts that has marked one", reads(), at_most=8)


def synced(cluster: Cluster) -> None:
    cluster.wait_ready()
    wait_until("all replicas are current", 60, lambda: all(it.is_synced() for it in cluster.nodes), every=0.2)


def settle(node: Node) -> None:
    """Waits until no partition commits between two counts."""
    counts: list[float] = []

    def is_settled() -> bool:
        counts.append(partition_entries(node))
        return counts[-1] in counts[:-1]

    wait_until("the logs stop growing", 60, is_settled, every=2.5)
