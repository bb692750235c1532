"""Restores without load: what clients see afterwards, which sources are chosen, and what is refused."""

import hashlib
import json
import shutil
import subprocess
import time
from dataclasses import replace

import pytest

import packets
from clients import Paho
from kit import programs
from kit.cluster import Cluster
from kit.mqtt.blocking import Client
from report import wait_until
from storage.inspection import wait_replicated
from storage.recovery.operating import PATIENCE_S, fetch, phone, sources_in, subscribe_offline, wait_caught_up

pytestmark = pytest.mark.release


def run(magpie, *arguments, **options):
    """Returns all output of a command."""
    done = programs.run([magpie, *arguments], 2 * PATIENCE_S, **options)
    return done.stdout + done.stderr


def fingerprint(directory):
    files = sorted(path for path in directory.rglob("*") if path.is_file())
    return [(path, path.stat().st_mtime_ns, hashlib.sha1(path.read_bytes()).digest()) for path in files]


def chat(node, prefix):
    """Publishes to enough topics to reach all partitions, and returns the ids by payload."""
    return {f"{prefix} {number}": node.api.publish(f"chat/{number}", f"{prefix} {number}") for number in range(32)}


def test_ids_stay_and_never_repeat_and_session_present_is_0_once_or_1_on_request(magpie):
    old = Cluster(magpie, 1)
    with old.keeping_home():
        backup = old.home / "backup"
        with old:
            (node,) = old.nodes
            subscribe_offline(node)
            queued = chat(node, "queued")
            keyed = node.api.publish("orders", "once", key="17")
            node.ctl("backup", backup)
            used = [*queued.values(), *chat(node, "lost").values()]
        for flags, present in (((), False), (("--resume-sessions",), True)):
            new = Cluster(magpie, 1, settings={"cluster.log_retain": "1s"})
            with new.restored(backup, *flags, "--partitions", 8 if present else 24) as plan:
                (node,) = new.nodes
                assert "revocations of tokens" in plan, f"no warning about revocations: {plan}"
                fresh = chat(node, "new")
                assert min(fresh.values()) > max(used), "a new message id is not above all earlier ones"
                used += fresh.values()
                wait_for_messages(node, "only the queued messages are left", 64)
                node.kill()
                # The logs of this source are trimmed, and its indexes are those of a restore.
                again = Cluster(magpie, 1)
                with again.restored("--from-data-dir", node.directory, "--yes", *flags, "--partitions", 48):
                    assert fetch(again.nodes[0], 64, present) == queued | fresh, "a second restore changed the messages or their ids"
                node.start()
                new.wait_ready()
                assert fetch(node, 64, present) == queued | fresh, "the messages or their ids differ"
                fetch(node, 0, True)
                wait_for_messages(node, "the delivered messages are deleted", 0)
                assert node.api.publish("orders", "once", key="17") == keyed, "the idempotency key is forgotten"
                large_numbers_are_exact(node)


def wait_for_messages(node, what, kept):
    """Waits until the logs are trimmed, and the node keeps so many messages for sessions."""
    wait_until(what, PATIENCE_S, lambda: (node.api.metric("magpie_messages_young"), node.api.metric("magpie_messages_kept")) == (0, kept), 0.2)


def large_numbers_are_exact(node):
    """Positions and epochs exceed 2^53 after a restore."""
    def integers(value):
        assert not isinstance(value, float) or abs(value) < 2**53, f"{value} was rounded"
        children = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
        return [value] if isinstance(value, int) else [number for child in children for number in integers(child)]

    client = Client(node.mqtt, "online", 4, clean=False)
    try:
        large = sorted(number for number in integers(node.api.get("/sessions/online")) if number > 2**53)
        shown = integers(node.ctl_json("sessions", "show", "online"))
        assert large and sorted(number for number in shown if number > 2**53) == large, f"the API has {large}, and ctl {shown}"
        for command in (("status",), ("nodes",), ("clients",), ("sessions", "list"), ("sessions", "show", "phone")):
            node.ctl(*command)
            integers(node.ctl_json(*command))
    finally:
        client.close()


def test_api_keys_memberships_and_push_events_work_after_a_restore(magpie):
    ann = "ann", "correct horse"
    settings = {"cluster.push_filters": "team/#", "cluster.push_interval": "1s"}
    old = Cluster(magpie, 1, settings=settings)
    with old.keeping_home():
        with old:
            (node,) = old.nodes
            node.ctl("user", "add", ann[0], stdin=f"{ann[1]}\n")
            key = node.ctl_json("api-key", "add", "ci", "--scope", "read")["key"]
            phone(node, user=ann).close()
            node.ctl("membership", "add", "ann", "team/#")
            node.ctl("acl", "add", "allow", "subscribe", "$events/#", "--yes")
            expected = {"before": node.api.publish("team/1", "before")}
            node.ctl("backup", old.home / "backup")
        new = Cluster(magpie, 1, settings=settings)
        with new.restored(old.home / "backup"):
            (node,) = new.nodes
            assert [it["filter"] for it in replace(node.api, token=key).get("/users/ann/memberships")["memberships"]] == ["team/#"]
            worker = Paho(node.mqtt, 5)
            try:
                assert worker.subscribe(("$events/push/#", 1)) == [1], "the subscription was refused"
                expected["after"] = node.api.publish("team/2", "after")
                while (event := json.loads(worker.take(1, PATIENCE_S)[0].payload))["topic"] != "team/2":
                    pass
            finally:
                worker.close()
            assert (event["id"], event["clients"]) == (expected["after"], {"phone": "ann"}), f"the push event is {event}"
            assert fetch(node, 2, False, ann) == expected, "the member's messages or their ids differ"


def test_the_newer_cold_copy_is_chosen_and_a_node_of_the_old_cluster_is_refused(magpie):
    cluster = Cluster(magpie, settings={"cluster.down_after": "5s"})
    one, two, three = cluster.nodes
    with cluster:
        wait_replicated(cluster.nodes)
        subscribe_offline(one)
        expected = chat(one, "early")
        two.stop()
        older = shutil.move(two.directory, cluster.home / "older")
        expected |= chat(one, "late")
        wait_caught_up([three], [one, three])
        one.kill()
        three.kill()
        shutil.rmtree(one.directory)

        summary = json.loads(run(magpie, "inspect", "--json", three.directory))
        assert (summary["sessions"], summary["messages"]) == (1, 64), f"inspect found {summary}"
        before = [fingerprint(source) for source in (older, three.directory)]
        plan = run(magpie, "restore", "--from-data-dir", three.directory, older, "--data-dir", one.directory, stdin="y\n")
        assert set(sources_in(plan).values()) == {str(three.directory)}, f"the newer directory was not chosen: {plan}"
        assert [fingerprint(source) for source in (older, three.directory)] == before, "a source was changed"

        # The survivor still runs at a seed's address.
        for node in (three, one, two):
            node.start()
        wait_until("the new cluster is ready", PATIENCE_S, lambda: one.is_ready() and two.is_ready())
        assert fetch(two, 64, False) == expected, "the messages or their ids differ"
        wait_until("the old node names the runbook", PATIENCE_S, lambda: "docs/guides/recovery.md" in three.readiness()[1])
        assert not three.is_ready(), "the old node is ready"
        with pytest.raises((packets.Closed, TimeoutError)):
            Client(three.mqtt, "phone", 4, clean=False)
        for status in (one.status(), two.status()):
            assert sorted(member["name"] for member in status["members"]) == ["node1", "node2"], f"the members are {status['members']}"
            assert not status["foreign_seeds"], f"the old node counts as a split: {status['foreign_seeds']}"
        three.kill()
        shutil.rmtree(three.directory)
        three.start()
        cluster.wait_ready()


def test_bad_sources_are_refused_and_an_interrupted_restore_does_not_start(magpie):
    old, new = Cluster(magpie, 1), Cluster(magpie, 1)
    source, target, backup = old.nodes[0].directory, new.nodes[0].directory, old.home / "backup"

    def refused(reason, *arguments, into=target, answer=""):
        output = run(magpie, "restore", *arguments, "--data-dir", into, code=1, stdin=answer)
        assert reason in output, f"{reason!r} is not in: {output}"
        assert sorted(path.name for path in target.rglob("*")) == ["LOCK", "restoring"], f"a refusal left more or less than its mark: {output}"
        return output

    with old.keeping_home(), new.keeping_home():
        with old:
            subscribe_offline(old.nodes[0])
            old.nodes[0].ctl("backup", backup)
            refused("stop that node", "--from-data-dir", source, "--yes")
            assert "stop that node" in run(magpie, "inspect", source, code=1), "a running node's directory was inspected"
        before = fingerprint(source)
        refused("not empty", backup, into=source)
        refused("is inside", "--from-data-dir", source, "--yes", into=source / "new")
        refused("use --from-data-dir", source)
        refused("as a data directory", "--from-data-dir", old.home, "--yes")
        for answer in ("n\n", ""):
            assert "MAY BE MISSING" in refused("--yes", "--from-data-dir", source, answer=answer), "the plan was not printed"
        assert fingerprint(source) == before, "a source was changed"
        whole, bad = backup.read_bytes(), old.home / "bad"
        middle = len(whole) // 2
        for reason, content in (("truncated", whole[:-3]), ("at byte", whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1:])):
            bad.write_bytes(content)
            refused(reason, bad)

        interrupt(magpie, backup, target)
        new.nodes[0].start()
        assert new.nodes[0].process.wait(PATIENCE_S) == 1 and "did not finish" in new.nodes[0].log_tail(), "a node started after an interrupted restore"
        subprocess.run([magpie, "restore", "-", "--data-dir", target], input=whole, capture_output=True, timeout=PATIENCE_S, check=True)
        with new:
            fetch(new.nodes[0], 0, False)
            fetch(new.nodes[0], 0, True)
        output = run(magpie, "restore", "--from-data-dir", target, backup, "--yes", "--data-dir", new.home / "mixed", code=1)
        assert "one cluster" in output, f"sources of two clusters: {output}"

        with min((source / "log").glob("*.log")).open("r+b") as segment:
            segment.seek(4096 + 8)
            segment.write(b"damage")
        assert "damaged at byte 4096" in run(magpie, "inspect", source, code=1), "inspect does not name the damage"
        old.nodes[0].start()
        assert old.nodes[0].process.wait(PATIENCE_S) == 71 and "Do not delete" in old.nodes[0].log_tail(), f"no advice: {old.nodes[0].log_tail()}"


def interrupt(magpie, backup, target):
    """Kills a restore after it has begun to write."""
    for _ in range(10):
        process = subprocess.Popen([magpie, "restore", backup, "--data-dir", target], stdout=subprocess.DEVNULL)
        while process.poll() is None and not (target / "db").exists():
            time.sleep(0.001)
        process.kill()
        process.wait()
        if not (target / "FORMAT").exists():
            return
        shutil.rmtree(target)
    pytest.fail("each restore finished before it could be killed")
