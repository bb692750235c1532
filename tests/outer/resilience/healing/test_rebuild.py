"""A cluster rebuilds the replicas of dead nodes by itself, if they fit."""

import secrets
import time
from pathlib import Path

import pytest

from kit import programs
from kit.cluster import STEADY, Cluster, Node
from kit.haproxy import balancing
from kit.load import Load
from kit.mqtt.blocking import Client
from report import say, wait_until
from resilience.healing.replicas import await_down, await_replicas, key_in, voters

# The budget of this limit is 48 MiB. After `fill`, three partitions take 73 % of it, and four would take 97 %.
SMALL = "192MiB"
FILLED_TOPICS = 72


@pytest.mark.default
def test_a_node_is_rebuilt_and_returns_without_the_text_that_was_erased_meanwhile(magpie):
    partitions = 2
    with Cluster(magpie, 4, STEADY, {"partitions": partitions, "cluster.rebuild_after": "1h"}) as cluster:
        await_replicas(cluster.nodes, partitions)
        lost, asked = [node for node in cluster.nodes if node.name in voters(cluster.nodes[0])[0]][:2]
        others = cluster.others(lost)
        topic = key_in(0, partitions, "chat/")
        erased, kept = secrets.token_hex(16), secrets.token_hex(16)
        asked.api.keep_history()
        message = asked.api.publish(topic, erased, retain=True)
        asked.api.publish(topic, kept)
        wait_until("the text is on the node's disk", 30, lambda: files_with(lost, erased))

        lost.kill()
        await_down(asked, lost)
        status = asked.ctl("status").stdout
        assert "no more node may fail" in status and "the rebuild starts in 60 min" in status, status
        assert asked.api.metric("magpie_failures_tolerated") == 0
        assert not is_stoppable(asked)
        assert f"{lost.name} is down" in asked.ctl("drain", "--dry-run", code=1).stderr

        asked.ctl("settings", "set", "cluster.rebuild_after", "1s")
        say(f"rebuilt after {await_replicas(others, partitions):.1f} s")
        status = asked.ctl("status").stdout
        assert "1 more node may fail" in status and f"{lost.name} is down and has no replicas" in status, status
        assert asked.api.metric("magpie_failures_tolerated") == 1
        wait_until("the node may stop", 30, lambda: is_stoppable(asked))
        asked.ctl("drain", "--dry-run")
        asked.ctl("rebalance", "--dry-run")

        asked.ctl("erasure", "message", topic, message)
        assert lost.name in asked.ctl("erasure", "flush", code=1).stderr
        assert lost.name in asked.ctl("erasure", "status").stdout
        assert files_with(lost, erased)
        lost.start()
        wait_until("the node is synced", 90, lost.is_synced, every=0.5)
        await_replicas(cluster.nodes, partitions)
        asked.ctl("erasure", "flush")
        assert [path for node in cluster.nodes for path in files_with(node, erased)] == []
        assert [it["payload"] for it in lost.api.messages(topic)["messages"]] == [kept]


@pytest.mark.default
def test_an_empty_node_takes_the_place_of_a_dead_replica_and_of_no_live_one(magpie):
    partitions = 4
    with Cluster(magpie, 4, STEADY, {"partitions": partitions, "cluster.rebuild_after": "1s"}) as cluster:
        asked, _, lost, returning = cluster.nodes
        asked.api.keep_history()
        topics = [key_in(it, partitions, "chat/") for it in range(partitions)]
        for topic in topics:
            asked.api.publish(topic, "kept")
        returning.kill()
        await_replicas(cluster.others(returning), partitions)

        asked.ctl("settings", "set", "cluster.rebuild_after", "1h")
        lost.kill()
        await_down(asked, lost)
        returning.start()
        wait_until("the node is synced", 90, returning.is_synced, every=0.5)
        time.sleep(5)
        assert [sorted(it) for it in voters(asked).values()] == [sorted(node.name for node in cluster.others(returning))] * partitions
        asked.ctl("settings", "set", "cluster.rebuild_after", "1s")
        await_replicas(cluster.others(lost), partitions)
        assert [[it["payload"] for it in returning.api.messages(topic)["messages"]] for topic in topics] == [["kept"]] * partitions


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_seven_nodes_lose_four_without_an_operator_or_a_lost_message(magpie, random):
    partitions = 7
    with Cluster(magpie, 7, settings={"partitions": partitions, "cluster.rebuild_after": "5s"}) as cluster:
        alive = list(cluster.nodes)
        await_replicas(alive, partitions)
        with balancing(cluster, [node.mqtt for node in alive]) as port, Load(cluster.nodes, pause_s=0.2, patience_s=60, balancer=port) as load:
            # This session is offline throughout, so each of its messages has to move with the replicas.
            offline = Client(port, "offline", 4, clean=False)
            offline.subscribe(f"{load.topic}/#", qos=1)
            offline.disconnect()
            before = [len(done) + 1 for done in load.acknowledged]
            for _ in range(4):
                lost = alive.pop(random.randrange(len(alive)))
                lost.kill()
                say(f"{lost.name} is rebuilt {await_replicas(alive, partitions):.1f} s after its death")
                load.progress()
        say(f"{load.summary()}; {len(load.reconnects)} reconnects; the longest wait was {max(load.waits_s):.1f} s")
        missing = {payload for done, start in zip(load.acknowledged, before, strict=True) for payload in done[start:]}
        offline = Client(alive[0].mqtt, "offline", 4, clean=False)
        while missing:
            message = offline.receive()
            missing.discard(message.payload)
            offline.answer(message)
        for node in alive:
            client = Client(node.mqtt, f"last-{node.name}")
            for partition in range(partitions):
                client.publish_fully(key_in(partition, partitions, "last/"), b"served")
        assert [it["rebuild"] for it in alive[0].status()["replication"]["down"]] == ["done"] * 4


@pytest.mark.long
def test_a_node_whose_replicas_fit_nowhere_is_removed_only_on_request(magpie):
    partitions = 4
    with Cluster(magpie, 4, STEADY, {"partitions": partitions, "memory_max": SMALL}) as cluster:
        await_replicas(cluster.nodes, partitions)
        asked, *_, lost = cluster.nodes
        fill(asked, partitions)
        held = sorted(partition for partition, names in voters(asked).items() if lost.name in names)
        named = f"partitions {', '.join(map(str, held))}"
        lost.stop()
        await_down(asked, lost)

        assert "no node can take them, because no other node would stay below 85 % of its memory" in asked.ctl("status").stdout
        assert "Other nodes rebuild" not in asked.ctl("alarms", code=None).stdout
        refusal = asked.ctl("remove", lost.name, code=1).stderr
        assert named in refusal and "memory" in refusal and "--without-room" in refusal, refusal
        asked.ctl("remove", lost.name, "--without-room")
        wait_until("the alarm is raised", 60, lambda: ("replicas_unplaced", "memory") in asked.alarms(), every=0.5)
        alarms = asked.ctl("alarms").stdout
        assert f"{named} fit nowhere" in alarms and "add a node" in alarms, alarms
        assert asked.api.metric("magpie_failures_tolerated") == 0

        assert "replication-factor" in asked.ctl("settings", "set", "replication_factor", "5", code=1).stderr

        # The advice helps.
        lost.set_directory(cluster.home / "added")
        lost.start()
        await_replicas(cluster.nodes, partitions)
        assert ("replicas_unplaced", "memory") not in asked.alarms()
        assert "the loss of one disk" in asked.ctl("replication-factor", "1", "--yes").stderr


@pytest.mark.long
def test_data_that_fits_on_no_node_is_restored_through_a_temporary_one(magpie, tmp_path):
    """Follows the procedure in docs/guides/recovery.md."""
    partitions = 5
    backup = tmp_path / "backup"
    with Cluster(magpie, 1, STEADY, {"partitions": partitions}) as old:
        fill(old.nodes[0], partitions)
        old.nodes[0].ctl("backup", backup)
    refusal = programs.run([magpie, "restore", backup, "--data-dir", tmp_path / "small", "--memory-max", SMALL], code=1).stderr
    assert "temporary node" in refusal, refusal

    cluster = Cluster(magpie, 7, STEADY, {"partitions": partitions, "memory_max": SMALL})
    big, *small = cluster.nodes
    big.environment["MAGPIE_MEMORY_MAX"] = "512MiB"
    with cluster.restored(backup, "--memory-max", "512MiB"):
        await_replicas(cluster.nodes, partitions)
        big.ctl("drain")
        big.stop()
        await_down(small[0], big)
        small[0].ctl("remove", big.name)
        await_replicas(small, partitions)
        groups = small[0].api.get("/status", nodes="all")["groups"]
        assert [it["holds"]["retained"] for it in groups if it["holds"]] == [FILLED_TOPICS] * partitions


def fill(node: Node, partitions: int) -> None:
    """Fills the partitions evenly, because their shares of the budget follow their use only after a second."""
    for number in range(FILLED_TOPICS):
        for partition in range(partitions):
            node.api.publish(key_in(partition, partitions, f"large/{number}/"), "x" * (128 << 10), retain=True)


def is_stoppable(node: Node) -> bool:
    return node.api.request("GET", "/stoppablez").status == 200


def files_with(node: Node, text: str) -> list[Path]:
    def has_text(path: Path) -> bool:
        try:
            return text.encode() in path.read_bytes()
        except (FileNotFoundError, IsADirectoryError):
            return False

    return [path for path in node.directory.rglob("*") if not path.is_socket() and has_text(path)]
