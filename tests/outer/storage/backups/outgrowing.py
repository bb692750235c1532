"""Restores six nodes whose history is too large for one of them. A test and a benchmark run it with different sizes."""

import contextlib
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from kit.api import path
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from kit.programs import output, run
from report import check, wait_until
from storage.backups.s3 import BUCKET
from storage.backups.taking import Key, backup
from storage.inspection import files_with, payloads

TOPICS = 480
PAYLOAD_BYTES = 16 << 10
SETTINGS = {"cluster.log_retain": "1s", "cluster.log_retain_bytes": "1MiB", "cluster.log_hold": "0s"}


@contextlib.contextmanager
def volumes(cluster: Cluster, mib: int | None) -> Iterator[None]:
    with cluster.keeping_home(), contextlib.ExitStack() as mounts:
        for node in cluster.nodes if mib else ():
            (volume := node.directory.with_suffix(".volume")).mkdir()
            run(["mount", "-t", "tmpfs", "-o", f"size={mib}m", "tmpfs", volume])
            mounts.callback(run, ["umount", volume])
            node.set_directory(volume / "data")
        yield


def publish(node: Node, numbers: range) -> None:
    client = Client(node.mqtt, "backend", 4, keep_alive_s=0)
    client.publish_all(((f"chat/{it % TOPICS}", b"%09d" % it + os.urandom(PAYLOAD_BYTES // 2).hex().encode()) for it in numbers), 64)
    client.close()


def numbers_in(node: Node, topic: str) -> list[int]:
    """Pages forwards through a whole topic."""
    pages = node.api.pages(path("messages", topic), limit=100, **{"from": 0})
    return [int(message["payload"][:9]) for page in pages for message in page["messages"]]


def alarms(node: Node) -> str:
    return " ".join(it["text"] for it in node.api.alarms())


def history_mib(node: Node) -> int:
    return int(output(["du", "-sm", node.directory / "history"], code=None).split()[0])


def outgrown(magpie: Path, key: Key, mib: int, volume_mib: int | None = None) -> None:
    place, count = f"s3://{BUCKET}/outgrown", (mib << 20) // PAYLOAD_BYTES
    flags = ("--per-partition", "--encrypt-to", key.recipient)
    old = Cluster(magpie, 6, settings={"partitions": 12} | SETTINGS)
    with volumes(old, volume_mib), old:
        node = old.nodes[0]
        node.api.keep_history()
        for number in range(24):
            node.api.publish(f"chat/mixed/{number}", "ERASED-of-eve", sender="eve")
        publish(node, range(count))
        began, full = time.monotonic(), backup(node, place, *flags)
        print(f"a full backup of {full['bytes'] >> 20} MiB took {time.monotonic() - began:.1f} s")
        node.api.call("DELETE", "/users/eve/data?messages=true&wait=true")
        publish(node, range(count, count + TOPICS))
        check(backup(node, place, *flags)["base"] == full["name"], "the second backup is a full one")
        for node in old.nodes:
            node.kill()

    new = Cluster(magpie, 6, settings={"partitions": 24} | SETTINGS)
    with volumes(new, volume_mib):
        first, victim, began = new.nodes[0], new.nodes[3], time.monotonic()
        run([magpie, "restore", place, "--identity", key.identity, "--state-only", "--partitions", 24, "--data-dir", first.directory], 600)
        with new:
            print(f"clients are served {time.monotonic() - began:.1f} s after the restore began")
            first.api.publish("chat/new", "while it waits")
            check(payloads(first, "chat/new") == ["while it waits"], "new messages cannot be read")
            check("being restored" in first.api.call("GET", "/messages/chat%2F1", status=503)["error"] and "restore-history" in alarms(first), "the wait is hidden")
            check("still being restored" in first.ctl("backup", new.home / "early", code=1).stderr, "a backup passes for complete")
            fill = ["restore-history", place, "--identity", key.identity]
            with subprocess.Popen([magpie, "ctl", *fill, "--nodes", "6"], env=os.environ | first.ctl_variables) as filling:
                wait_until("the fill begins", 180, lambda: victim.api.metric("magpie_history_restored_bytes_total") > 0, 0.05)
                began = time.monotonic()
                victim.kill()
                filling.kill()
            first.ctl(*fill, seconds=600)
            print(f"with one node killed, the history took {time.monotonic() - began:.1f} s")
            for topic in range(TOPICS):
                check(numbers_in(first, f"chat/{topic}") == list(range(topic, count + TOPICS, TOPICS)), f"chat/{topic} lacks messages")
            victim.start()
            new.wait_ready()
            wait_until("all replicas have their history", 180, lambda: not any(it.status()["under_replicated_partitions"] for it in new.nodes))
            sizes = [history_mib(it) for it in new.nodes]
            print(f"MiB of history on each node, of {mib}: {sizes}")
            check(all(0.35 * mib < it < 0.7 * mib + 8 for it in sizes), "a node has another share than half")
            check(not any(files_with(it.directory, "ERASED") for it in new.nodes) and "restore-history" not in alarms(first), "erased text or the alarm is left")
