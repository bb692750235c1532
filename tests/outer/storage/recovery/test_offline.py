"""Restores without load: what clients see afterwards, which sources are chosen, and what is refused."""

import hashlib
import json
import shutil
import subprocess
import time

from operating import PATIENCE_S, ctl_of, fetch, phone, publish, restored, run, sources_in, stored_messages, subscribe_offline, wait_caught_up, wait_replicated

from clients import Paho
from nodes import Cluster, http
from report import check, wait_until
from wire_client import Lost, Wire


def fingerprint(directory):
    files = sorted(path for path in directory.rglob("*") if path.is_file())
    return [(path, path.stat().st_mtime_ns, hashlib.sha1(path.read_bytes()).digest()) for path in files]


def chat(node, prefix):
    """Publishes to enough topics to reach all partitions, and returns the ids by payload."""
    return {f"{prefix} {number}": publish(node, f"chat/{number}", f"{prefix} {number}") for number in range(32)}


def ids_and_sessions(options):
    magpie, old = options.magpie, Cluster(options.magpie, 1)
    with old.keeping_home():
        backup = old.home / "backup"
        with old:
            (node,) = old.nodes
            subscribe_offline(node)
            queued = chat(node, "queued")
            keyed = publish(node, "orders", "once", key="17")
            run(magpie, *ctl_of(node), "backup", backup)
            used = [*queued.values(), *chat(node, "lost").values()]
        for flags, present in (((), False), (("--resume-sessions",), True)):
            with restored(magpie, backup, *flags, "--partitions", 8 if present else 24, count=1, environment={"MAGPIE_CLUSTER__LOG_RETAIN": "1s"}) as new:
                (node,) = new.nodes
                check("are undone" in new.plan, f"no warning about revocations: {new.plan}")
                fresh = chat(node, "new")
                check(min(fresh.values()) > max(used), "a new message id is not above all earlier ones")
                used += fresh.values()
                wait_for_messages(node, "only the queued messages are left", 64)
                node.kill()
                # The logs of this source are trimmed, and its indexes are those of a restore.
                with restored(magpie, "--from-data-dir", node.directory, "--yes", *flags, "--partitions", 48, count=1) as again:
                    check(fetch(again.nodes[0], 64, present) == queued | fresh, "a second restore changed the messages or their ids")
                node.start()
                new.wait_ready()
                check(fetch(node, 64, present) == queued | fresh, "the messages or their ids differ")
                fetch(node, 0, True)
                wait_for_messages(node, "the delivered messages are deleted", 0)
                check(publish(node, "orders", "once", key="17") == keyed, "the idempotency key is forgotten")
                large_numbers_are_exact(magpie, node)


def wait_for_messages(node, what, kept):
    wait_until(what, PATIENCE_S, lambda: stored_messages(node) == (0, kept), 0.2)


def large_numbers_are_exact(magpie, node):
    """Positions and epochs exceed 2^53 after a restore."""
    def integers(value):
        check(not isinstance(value, float) or abs(value) < 2**53, f"{value} was rounded")
        children = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
        return [value] if isinstance(value, int) else [number for child in children for number in integers(child)]

    client = Wire(node, "online")
    try:
        large = sorted(number for number in integers(json.loads(node.session("online"))) if number > 2**53)
        shown = integers(json.loads(run(magpie, *ctl_of(node), "--json", "sessions", "show", "online")))
        check(large and sorted(number for number in shown if number > 2**53) == large, f"the API has {large}, and ctl {shown}")
        for command in (("status",), ("nodes",), ("clients",), ("sessions", "list"), ("sessions", "show", "phone")):
            run(magpie, *ctl_of(node), *command)
            integers(json.loads(run(magpie, *ctl_of(node), "--json", *command)))
    finally:
        client.close()


def keys_memberships_and_push_events(options):
    magpie, old, ann = options.magpie, Cluster(options.magpie, 1), ("ann", "correct horse")
    old.nodes[0].environment = {"MAGPIE_CLUSTER__PUSH_FILTERS": "team/#", "MAGPIE_CLUSTER__PUSH_INTERVAL": "1s"}
    with old.keeping_home():
        with old:
            (node,) = old.nodes
            run(magpie, *ctl_of(node), "user", "add", ann[0], answer=f"{ann[1]}\n")
            key = json.loads(run(magpie, *ctl_of(node), "--json", "api-key", "add", "ci", "--scope", "read"))["key"]
            phone(node, user=ann).close()
            run(magpie, *ctl_of(node), "membership", "add", "ann", "team/#")
            run(magpie, *ctl_of(node), "acl", "add", "allow", "subscribe", "$events/#", "--yes")
            expected = {"before": publish(node, "team/1", "before")}
            run(magpie, *ctl_of(node), "backup", old.home / "backup")
        with restored(magpie, old.home / "backup", count=1, environment=node.environment) as new:
            (node,) = new.nodes
            code, body = http(node.http, "/api/v1/users/ann/memberships", token=key, seconds=30)
            check(code == 200 and "team/#" in body, f"the API key or the membership is missing: {code} {body}")
            worker = Paho(node.mqtt, 5)
            try:
                check(worker.subscribe(("$events/push/#", 1)) == [1], "the subscription was refused")
                expected["after"] = publish(node, "team/2", "after")
                while (event := json.loads(worker.take(1, PATIENCE_S)[0].payload))["topic"] != "team/2":
                    pass
            finally:
                worker.close()
            check((event["id"], event["clients"]) == (expected["after"], {"phone": "ann"}), f"the push event is {event}")
            check(fetch(node, 2, False, ann) == expected, "the member's messages or their ids differ")


def cold_copies_and_an_old_node(options):
    magpie = options.magpie
    cluster = Cluster(magpie)
    one, two, three = cluster.nodes
    for node in cluster.nodes:
        node.environment = {"MAGPIE_CLUSTER__DOWN_AFTER": "5s"}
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
        check((summary["sessions"], summary["messages"]) == (1, 64), f"inspect found {summary}")
        before = [fingerprint(source) for source in (older, three.directory)]
        plan = run(magpie, "restore", "--from-data-dir", three.directory, older, "--data-dir", one.directory, answer="y\n")
        check(set(sources_in(plan).values()) == {str(three.directory)}, f"the newer directory was not chosen: {plan}")
        check([fingerprint(source) for source in (older, three.directory)] == before, "a source was changed")

        # The survivor still runs at a seed's address.
        for node in (three, one, two):
            node.start()
        wait_until("the new cluster is ready", PATIENCE_S, lambda: one.is_ready() and two.is_ready())
        check(fetch(two, 64, False) == expected, "the messages or their ids differ")
        wait_until("the old node names the runbook", PATIENCE_S, lambda: "docs/guides/recovery.md" in three.readiness()[1])
        check(not three.is_ready(), "the old node is ready")
        try:
            Wire(three, "phone", seconds=3).close()
            check(False, "the old node accepts clients")
        except Lost:
            pass
        for status in (one.status(), two.status()):
            check(sorted(member["name"] for member in status["members"]) == ["node1", "node2"], f"the members are {status['members']}")
            check(not status["foreign_seeds"], f"the old node counts as a split: {status['foreign_seeds']}")
        three.kill()
        shutil.rmtree(three.directory)
        three.start()
        cluster.wait_ready()


def refusals(options):
    magpie, old, new = options.magpie, Cluster(options.magpie, 1), Cluster(options.magpie, 1)
    source, target, backup = old.nodes[0].directory, new.nodes[0].directory, old.home / "backup"

    def refused(reason, *arguments, into=target, answer=""):
        output = run(magpie, "restore", *arguments, "--data-dir", into, code=1, answer=answer)
        check(reason in output, f"{reason!r} is not in: {output}")
        check(sorted(path.name for path in target.rglob("*")) == ["LOCK", "restoring"], f"a refusal left more or less than its mark: {output}")
        return output

    with old.keeping_home(), new.keeping_home():
        with old:
            subscribe_offline(old.nodes[0])
            run(magpie, *ctl_of(old.nodes[0]), "backup", backup)
            refused("stop that node", "--from-data-dir", source, "--yes")
            check("stop that node" in run(magpie, "inspect", source, code=1), "a running node's directory was inspected")
        before = fingerprint(source)
        refused("not empty", backup, into=source)
        refused("is inside", "--from-data-dir", source, "--yes", into=source / "new")
        refused("use --from-data-dir", source)
        refused("as a data directory", "--from-data-dir", old.home, "--yes")
        for answer in ("n\n", ""):
            check("MAY BE MISSING" in refused("--yes", "--from-data-dir", source, answer=answer), "the plan was not printed")
        check(fingerprint(source) == before, "a source was changed")
        whole, bad = backup.read_bytes(), old.home / "bad"
        middle = len(whole) // 2
        for reason, content in (("truncated", whole[:-3]), ("at byte", whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1:])):
            bad.write_bytes(content)
            refused(reason, bad)

        interrupt(magpie, backup, target)
        new.nodes[0].start()
        check(new.nodes[0].process.wait(PATIENCE_S) == 1 and "did not finish" in new.nodes[0].log_tail(), "a node started after an interrupted restore")
        subprocess.run([magpie, "restore", "-", "--data-dir", target], input=whole, capture_output=True, timeout=PATIENCE_S, check=True)
        with new:
            fetch(new.nodes[0], 0, False)
            fetch(new.nodes[0], 0, True)
        output = run(magpie, "restore", "--from-data-dir", target, backup, "--yes", "--data-dir", new.home / "mixed", code=1)
        check("one cluster" in output, f"sources of two clusters: {output}")

        with min((source / "log").glob("*.log")).open("r+b") as segment:
            segment.seek(4096 + 8)
            segment.write(b"damage")
        check("damaged at byte 4096" in run(magpie, "inspect", source, code=1), "inspect does not name the damage")
        old.nodes[0].start()
        check(old.nodes[0].process.wait(PATIENCE_S) == 71 and "Do not delete" in old.nodes[0].log_tail(), f"no advice: {old.nodes[0].log_tail()}")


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
    check(False, "each restore finished before it could be killed")


CASES = {
    "message ids stay and never repeat; Session Present is 0 once, or 1 on request": ids_and_sessions,
    "API keys, memberships and push events work after a restore": keys_memberships_and_push_events,
    "cold copies of different ages; a node of the old cluster is refused": cold_copies_and_an_old_node,
    "bad sources are refused, and an interrupted restore does not start": refusals,
}
