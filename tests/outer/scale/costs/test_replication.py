"""What nodes send each other for a commit, for a trim, and when one of them fails."""

import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from meters import series, total
from table import Row
from tap import Tap, fields

from chats.rig import ask, call, device, join, marker_path, send, started
from kit.mqtt.blocking import Client
from nodes import CALM, STEADY, Cluster, Node, http
from report import check, wait_until

COMMITTED = "magpie_raft_committed_entries_total"
# Longer than the interval of checkpoints, so that even the control group could purge its log.
ABSENCE_S = 36
MISSED = 421
COMMITS = 500
CHATS = 64
LOG_RETAIN_S = 4
# The numbers of `TailChunk.entries` and `AppendRequest.entries`.
ENTRIES = 2
APPENDED = 4


def absence(magpie: Path) -> Iterator[Row]:
    cluster = Cluster(magpie, defaults=STEADY | {"MAGPIE_PARTITIONS": "8", "MAGPIE_CLUSTER__LOG_RETAIN": f"{LOG_RETAIN_S}s"})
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
        yield Row(f"snapshots for a node that was away for 9 times `log_retain`, and missed {MISSED} messages: 9 groups", answered["Snapshot"], at_most=0)
        periods = (time.monotonic() - began) / LOG_RETAIN_S
        yield Row("queries among these 8 partitions, which have no sessions, per `log_retain`", answered["Needed"] / periods, at_most=8 * 7)


def tails(magpie: Path) -> Iterator[Row]:
    cluster = Cluster(magpie, 6, defaults=CALM)
    with Tap(cluster) as tap, cluster:
        synced(cluster)
        publisher = Client(cluster.nodes[0].mqtt, "publisher", 4)
        with tap.recording() as messages:
            for number in range(COMMITS):
                publisher.publish(f"chat/{number}", b"x")
        empty = sum(it.method.endswith("/Tail") and not it.is_request and ENTRIES not in fields(it.body) for it in messages)
        check(empty, "the tap has seen no tail")
        yield Row("empty tail chunks per commit, on 6 nodes", empty / COMMITS, at_most=0.99)


def takeover(magpie: Path) -> Iterator[Row]:
    """Counts the entries that name the client, on their way to the only follower that is left."""
    settings = {"MAGPIE_PARTITIONS": "64", "MAGPIE_CLUSTER__DOWN_AFTER": "5m", "MAGPIE_SESSION__PUBLISH_DEADLINE": "30s"}
    cluster = Cluster(magpie, defaults=STEADY | settings)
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
        check(entries > 64, f"only {entries} entries for an attach and 64 fences")
        yield Row("log entries for a clean session's takeover from a killed node, 64 partitions", entries, at_most=65)


def watches(magpie: Path) -> Iterator[Row]:
    """With one partition, a search of the log and a read of a chat's members are one read each."""
    with started(magpie, PARTITIONS="1") as cluster:
        first, _, killed = cluster.nodes
        memberships = [(f"user{it}", f"chat/{it}") for it in range(CHATS)]
        join(first, memberships, receipts=True)
        watchers = [device(first, user) for user, _ in memberships]
        for watcher, (_, chat) in zip(watchers, memberships, strict=True):
            check("members" in ask(watcher, chat, watch=True), f"{chat} is not watched")
        user, chat = memberships[0]
        call(killed, "PUT", marker_path(user, chat), {"read": send(first, chat)})
        settle(first)
        before = total([first], "magpie_partition_reads_total")

        def reads() -> float:
            return total([first], "magpie_partition_reads_total") - before

        killed.kill()
        wait_until("the marked chat is read again", 60, lambda: reads() >= 2, every=0.5)
        killed.start()
        synced(cluster)
        settle(first)
        yield Row(f"reads of a node that watches {CHATS} chats, when another node restarts that has marked one", reads(), at_most=8)


def synced(cluster: Cluster) -> None:
    cluster.wait_ready()
    wait_until("all replicas are current", 60, lambda: all(http(it.http, "/syncedz")[0] == 200 for it in cluster.nodes), every=0.2)


def settle(node: Node) -> None:
    """Waits until no partition commits between two counts."""
    counts: list[float] = []

    def is_settled() -> bool:
        counts.append(sum(index for group, index in series(node, COMMITTED).items() if "control" not in group))
        return counts[-1] in counts[:-1]

    wait_until("the logs stop growing", 60, is_settled, every=2.5)
