"""Backups by partition, and history that is filled in behind a restored state. With `--mib`, it runs alone on volumes that are too small for all history:

    python tests/outer/backups/by_partition.py --magpie target/release/magpie --mib 2600
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

sys.path.append(str(Path(__file__).resolve().parent.parent))

from rig import Operator, call, files_with, history, keep_history, metric, send
from s3 import BUCKET, S3, serving

from kit.mqtt.blocking import Client
from nodes import Cluster, Node, http
from report import check, say, wait_until

TOPICS = 480
PAYLOAD_BYTES = 16 << 10
SETTINGS = {"CLUSTER__LOG_RETAIN": "1s", "CLUSTER__LOG_RETAIN_BYTES": "1MiB", "CLUSTER__LOG_HOLD": "0s"}


@contextlib.contextmanager
def volumes(cluster: Cluster, mib: int | None) -> Iterator[None]:
    with cluster.keeping_home(), contextlib.ExitStack() as mounts:
        for node in cluster.nodes if mib else ():
            (volume := node.directory.with_suffix(".volume")).mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "tmpfs", volume], check=True)
            mounts.callback(subprocess.run, ["umount", volume], check=True)
            node.set_directory(volume / "data")
        yield


def publish(node: Node, numbers: range) -> None:
    client = Client(node.mqtt, "backend", 4, keep_alive_s=0)
    client.publish_all(((f"chat/{it % TOPICS}", b"%09d" % it + os.urandom(PAYLOAD_BYTES // 2).hex().encode()) for it in numbers), 64)
    client.close()


def numbers_in(node: Node, topic: str) -> list[int]:
    """Pages forwards through a whole topic."""
    found, start = [], "from=0"
    while start:
        page = call(node, "GET", f"/messages/{quote(topic, safe='')}?limit=100&{start}")
        found += [int(it["payload"][:9]) for it in page["messages"]]
        start = page["next"] and f"after={page['next']}"
    return found


def alarms(node: Node) -> str:
    return " ".join(it["text"] for it in call(node, "GET", "/alarms")["alarms"])


def history_mib(node: Node) -> int:
    return int(subprocess.run(["du", "-sm", node.directory / "history"], capture_output=True, text=True, check=False).stdout.split()[0])


def outgrown(operator: Operator, _s3: S3, mib: int = 96, volume_mib: int | None = None) -> None:
    place, count = f"s3://{BUCKET}/outgrown", (mib << 20) // PAYLOAD_BYTES
    flags = ("--per-partition", "--encrypt-to", operator.recipient)
    old = operator.cluster(6, PARTITIONS="12", **SETTINGS)
    with volumes(old, volume_mib), old:
        keep_history(node := old.nodes[0])
        for number in range(24):
            send(node, f"chat/mixed/{number}", "ERASED-of-eve", sender="eve")
        publish(node, range(count))
        began, full = time.monotonic(), operator.backup(node, place, *flags)
        say(f"       a full backup of {full['bytes'] >> 20} MiB took {time.monotonic() - began:.1f} s")
        call(node, "DELETE", "/users/eve/data?messages=true&wait=true")
        publish(node, range(count, count + TOPICS))
        check(operator.backup(node, place, *flags)["base"] == full["name"], "the second backup is a full one")
        for node in old.nodes:
            node.kill()

    new = operator.cluster(6, PARTITIONS="24", **SETTINGS)
    with volumes(new, volume_mib):
        first, victim, began = new.nodes[0], new.nodes[3], time.monotonic()
        operator.run("restore", place, "--identity", operator.identity, "--state-only", "--partitions", 24, "--data-dir", first.directory)
        with new:
            say(f"       clients are served {time.monotonic() - began:.1f} s after the restore began")
            send(first, "chat/new", "while it waits")
            check(history(first, "chat/new") == ["while it waits"], "new messages cannot be read")
            check("being restored" in call(first, "GET", "/messages/chat%2F1", status=503)["error"] and "restore-history" in alarms(first), "the wait is hidden")
            check("still being restored" in operator.ctl(first, "backup", operator.home / "early", code=1).stderr, "a backup passes for complete")
            command = [operator.magpie, "ctl", "--http", f"127.0.0.1:{first.http}", "restore-history", place, "--identity", operator.identity, "--nodes", "6"]
            with subprocess.Popen(command, env=operator.environment | {"MAGPIE_API_TOKEN": first.token}) as filling:
                wait_until("the fill begins", 180, lambda: metric(victim, "magpie_history_restored_bytes_total") > 0, 0.05)
                began = time.monotonic()
                victim.kill()
                filling.kill()
            operator.ctl(first, *command[4:-2])
            say(f"       with one node killed, the history took {time.monotonic() - began:.1f} s")
            for topic in range(TOPICS):
                check(numbers_in(first, f"chat/{topic}") == list(range(topic, count + TOPICS, TOPICS)), f"chat/{topic} lacks messages")
            victim.start()
            new.wait_ready()
            wait_until("all replicas have their history", 180, lambda: not any(it.status()["under_replicated_partitions"] for it in new.nodes))
            sizes = [history_mib(it) for it in new.nodes]
            say(f"       MiB of history on each node, of {mib}: {sizes}")
            check(all(0.35 * mib < it < 0.7 * mib + 8 for it in sizes), "a node has another share than half")
            check(not any(files_with(it.directory, "ERASED") for it in new.nodes) and "restore-history" not in alarms(first), "erased text or the alarm is left")


def damaged_parts(operator: Operator, _s3: S3) -> None:
    (place := operator.home / "parts").mkdir()
    with operator.cluster(1, PARTITIONS="4") as cluster:
        keep_history(node := cluster.nodes[0])
        publish(node, range(TOPICS))
        earlier = json.loads(operator.ctl(node, "--json", "backup", place, "--per-partition").stdout)["file"]
        name = json.loads(operator.ctl(node, "--json", "backup", place, "--per-partition").stdout)["file"]
    Path(f"{earlier}.json").rename(sidecar := operator.home / "sidecar")
    whole = (cut := Path(f"{earlier}.part3")).read_bytes()
    cut.write_bytes(whole[:100])
    check("incomplete" in operator.run("backups", "list", place).stdout, "without its sidecar, a backup with a truncated part counts as complete")
    cut.write_bytes(whole)
    check("incomplete" not in operator.run("backups", "list", place).stdout, "without its sidecar, a whole backup counts as incomplete")
    sidecar.rename(f"{earlier}.json")
    missing, damaged = Path(f"{name}.part1"), Path(f"{name}.part2")
    missing.unlink()
    damaged.write_bytes(damaged.read_bytes()[:-9000])
    check(missing.name in operator.run("inspect", place, code=1).stderr, "inspect does not name the missing part")
    check("incomplete" in operator.run("backups", "list", place).stdout, "the backup counts as complete")

    def readable(node: Node) -> int:
        return sum(http(node.http, f"/api/v1/messages/chat%2F{it}?from=0", token=node.token)[0] == 200 for it in range(TOPICS))

    with operator.restored(place, "--state-only") as (node, _):
        said = operator.ctl(node, "restore-history", place, code=1).stderr
        check(missing.name in said and damaged.name in said and "missing in partitions 1, 2;" in said, said)
        check(TOPICS // 3 < readable(node) < TOPICS * 2 // 3, "the other partitions are not restored")
        operator.ctl(node, "restore-history", earlier)
        check(all(numbers_in(node, f"chat/{it}") == [it] for it in range(TOPICS)), "the earlier backup does not make up for them")
    with operator.restored(place, "--state-only", "--resume-sessions") as (node, _):
        operator.ctl(node, "restore-history", "--give-up", "--yes")
        check(call(node, "GET", "/messages/chat%2F1")["gap"], "the history is given up in silence")


def second_disaster(operator: Operator, _s3: S3) -> None:
    (place := operator.home / "first").mkdir()
    with operator.cluster(1, PARTITIONS="2") as cluster:
        keep_history(node := cluster.nodes[0])
        operator.ctl(node, "sink", "add", "archive", "--filter", "chat/#", "--url", f"http://127.0.0.1:{node.http}/nowhere", "--no-probe")
        operator.ctl(node, "sink", "pause", "archive")
        publish(node, range(10))
        first = json.loads(operator.ctl(node, "--json", "backup", place, "--per-partition").stdout)["cluster_id"]
    with operator.restored(place, "--state-only") as (node, _):
        operator.ctl(node, "backup", second := operator.home / "second.backup", "--no-history")
    with operator.restored(second) as (node, said):
        check(f"--cluster {first}" in said, "the awaited history is forgotten in silence")
        check(json.loads(operator.ctl(node, "--json", "restore-history", place).stdout)["messages"] == 10, "the backlog is not restored")


def many_deletes(operator: Operator, _s3: S3) -> None:
    """An hour takes ten seconds here, and the record has its default size divided by 360."""
    (place := operator.home / "deletes").mkdir()
    with operator.cluster(3, CLUSTER__ERASE_WITHIN="10s", CLUSTER__ERASURE_RECORD_BYTES="182KiB", CLUSTER__LOG_RETAIN="1s") as cluster:
        keep_history(node := cluster.nodes[0])
        doomed = [(f"chat%2F{it % 50}", send(node, f"chat/{it % 50}", "ERASED")) for it in range(11_500)]
        send(node, "chat/0", "kept")

        def delete_for_an_hour() -> None:
            began = time.monotonic()
            for number in range(1000):
                call(node, "DELETE", "/messages/{}/{}".format(*doomed.pop()))
                time.sleep(max(0, began + number / 100 - time.monotonic()))
            say(f"       1000 deletes took {time.monotonic() - began:.1f} s")

        def recorded() -> int:
            return len(json.loads(operator.ctl(node, "erasure", "export").stdout)["erasures"])

        operator.backup(node, place)
        for _ in range(5):
            delete_for_an_hour()
            check("nearly fill" not in alarms(node), "the alarm is needless")
            check(operator.backup(node, place)["base"], "an incremental backup has become a full one")
        check(recorded() < 4500, "the record still has nearly all deletes, so this shows nothing")
        while "nearly fill" not in alarms(node):
            for _ in range(50):
                call(node, "DELETE", "/messages/{}/{}".format(*doomed.pop()))
        check(operator.backup(node, place)["base"], "the alarm came after the overflow")
        shutil.copytree(place, earlier := operator.home / "before-overflow")
        kept = len(doomed) + 1
        for _ in range(3):
            delete_for_an_hour()
        operator.ctl(node, "erasure", "flush")
        wait_until("the record overflows", 30, lambda: recorded() < 3000)
        check("nearly fill" in alarms(node), "the alarm ends with the overflow")
        newest = max(place.glob("*.backup"))
        check(not operator.backup(node, place)["base"], "a backup continues a chain whose erasures are not recorded")
    said = operator.run("restore", newest, "--data-dir", operator.home / "overflowed", "--yes").stderr
    check("may come back" in said, "erased messages come back in silence")
    for flags in ((), ("--state-only",)):
        with operator.restored(earlier, *flags) as (node, _):
            operator.ctl(node, "restore-history", earlier)
            pages = [call(node, "GET", f"/messages/chat%2F{it}?limit=1000")["messages"] for it in range(50)]
            check(sum(map(len, pages)) == kept, f"{sum(map(len, pages))} messages are restored, not {kept}")


def second_deadline(operator: Operator, _s3: S3) -> None:
    with operator.cluster(3, CLUSTER__ERASE_WITHIN="6s", HISTORY__ERASE_OLD_WITHIN="300d", **SETTINGS) as cluster:
        keep_history(node := cluster.nodes[0])
        send(node, "chat/a", "OLD-of-eve", sender="eve")
        single = send(node, "chat/b", "OLD-single")
        wait_until("the messages are in files", 60, lambda: all(files_with(it.directory / "history", "OLD-of-eve") for it in cluster.nodes))
        time.sleep(7)
        send(node, "chat/a", "NEW-of-eve", sender="eve")
        call(node, "DELETE", "/users/eve/data?messages=true")
        wait_until("only old history is left", 60, lambda: all(it["only_old_history"] for it in call(node, "GET", "/erasures")["partitions"]))
        check(history(node, "chat/a") == [] and not call(node, "GET", "/erasures")["overdue"], "the messages are visible, or overdue")
        check(all(files_with(it.directory, "OLD-of-eve") and not files_with(it.directory, "NEW-of-eve") for it in cluster.nodes), "the wrong files are rewritten")
        cluster.nodes[1].kill()
        cluster.nodes[1].start()
        cluster.wait_ready()
        call(node, "DELETE", f"/messages/chat%2Fb/{single}")
        wait_until("a delete does not wait", 60, lambda: not any(files_with(it.directory, "OLD-single") for it in cluster.nodes))
        check(history(cluster.nodes[1], "chat/a") == [], "a restart shows the messages")
        operator.ctl(node, "erasure", "flush")
        check(not any(files_with(it.directory, "OLD-") for it in cluster.nodes), "a flush leaves old history")


CASES = {
    "six nodes are restored to twice the partitions, each with its share, while one is killed": outgrown,
    "a missing and a damaged part lose nothing else": damaged_parts,
    "a backup without history works while history is awaited": second_disaster,
    "a hundred deletes a second keep backups incremental": many_deletes,
    "old history has its own deadline": second_deadline,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--mib", type=int, default=2600, help="the size of the history; each volume has 100 MiB less, in memory")
    options = parser.parse_args()
    with serving() as s3, tempfile.TemporaryDirectory(prefix="magpie-backups-") as home:
        # Without the proxy, which would take a core.
        environment = s3.environment | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{s3.port}"}
        outgrown(Operator(options.magpie.resolve(), Path(home), environment), s3, options.mib, options.mib - 100)


if __name__ == "__main__":
    main()
