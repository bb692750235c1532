"""Pools of workers: docs/guides/workers.md as written while a node is killed, and poison jobs among full windows."""

import contextlib
import gzip
import os
import re
import signal
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

import pytest

import packets
from kit import manual, programs
from kit.cluster import STEADY, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.default

PAGE = "guides/workers.md"
PATIENCE_S = 90
SUBSCRIPTION = "$share/compress/jobs/+"


@pytest.fixture(scope="module")
def cluster(magpie: Path) -> Iterator[Cluster]:
    with Cluster(magpie, 3, STEADY) as cluster:
        yield cluster


def group(node: Node, subscription: str) -> dict:
    """Empty until all partitions report the group."""
    return next((it for it in node.api.get("/share-groups", filter=subscription)["groups"] if it["complete"]), {})


def await_group(node: Node, subscription: str, **figures: int) -> None:
    wait_until(f"the group has {figures}", PATIENCE_S, lambda: figures.items() <= group(node, subscription).items(), every=0.2)


def test_of_10000_jobs_exactly_the_three_poisonous_ones_become_dead_letters(cluster: Cluster) -> None:
    subscription, poison = "$share/many/many/+", {"17", "4000", "9999"}
    processed, is_over = set[str](), threading.Event()

    def connect(number: int) -> Client:
        return Client(cluster.nodes[number % 3].mqtt, f"many{number}", clean=False, properties=packets.session_expiry(600))

    def work(number: int) -> None:
        """Reads all that has arrived before it works, so its window is full when it crashes."""
        while not is_over.is_set():
            with contextlib.closing(connect(number)) as client:
                batch = list[str]()
                while not is_over.is_set() and not poison & set(batch):
                    received = []
                    with contextlib.suppress(TimeoutError):
                        while True:
                            received.append(client.receive(packets.PUBLISH, seconds=0.02))
                    batch = [it.payload.decode() for it in received]
                    if not poison & set(batch):
                        processed.update(batch)
                        for packet in received:
                            client.answer(packet)

    for number in range(4):
        client = connect(number)
        client.subscribe(subscription, qos=1)
        client.disconnect()
    with contextlib.closing(Client(cluster.nodes[0].mqtt, "boss")) as boss:
        boss.publish_all((f"many/{it % 50}", str(it).encode()) for it in range(10_000))
    await_group(cluster.nodes[0], subscription, backlog=10_000, online=0, members=4)
    with ThreadPoolExecutor(4) as pool:
        workers = [pool.submit(work, number) for number in range(4)]
        try:
            await_group(cluster.nodes[1], subscription, backlog=0)
        finally:
            is_over.set()
    for worker in workers:
        worker.result()
    assert {it["payload"] for it in cluster.nodes[2].api.get("/dead-letters", share=subscription)["letters"]} == poison
    assert processed == {str(it) for it in range(10_000)} - poison
    assert "0 retried, 3 dropped" in cluster.nodes[0].ctl("dead-letters", "drop", "--share", subscription).stdout


def offline_worker(node: Node, name: str, subscription: str, qos: int = 1) -> None:
    client = Client(node.mqtt, name, clean=False, properties=packets.session_expiry(600))
    client.subscribe(subscription, qos=qos)
    client.disconnect()
    # Until the group's leader knows of the disconnect, it assigns jobs to the worker.
    await_group(node, subscription, online=0)


def test_an_erased_letter_no_longer_holds_back_its_topic(cluster: Cluster) -> None:
    node, subscription = cluster.nodes[0], "$share/held;magpie-order=topic/held/+"
    offline_worker(node, "held", subscription)
    bad = node.api.publish("held/a", "bad")
    for _ in range(5):
        with contextlib.closing(Client(node.mqtt, "held", clean=False, properties=packets.session_expiry(600))) as worker:
            assert worker.receive(packets.PUBLISH).payload == b"bad"
    await_group(node, subscription, dead_letters=1)
    node.api.publish("held/a", "next")

    response = node.api.request("POST", f"/api/v1/dead-letters/drop?share={quote(subscription, safe='')}", {"id": bad})
    assert response.status == 400, "a selection in the body must not drop everything"
    assert "there is no shared subscription" in node.ctl("dead-letters", "list", "--share", "$share/held/held/+", code=1).stderr
    node.ctl("erasure", "message", "held/a", bad)
    with contextlib.closing(Client(node.mqtt, "held", clean=False)) as worker:
        job = worker.receive(packets.PUBLISH, seconds=PATIENCE_S)
        assert job.payload == b"next"
        await_group(node, subscription, dead_letters=0)
        worker.answer(job)
        await_group(node, subscription, backlog=0)


def test_expired_and_erased_jobs_leave_the_backlog_of_an_offline_pool(cluster: Cluster) -> None:
    node, subscription = cluster.nodes[0], "$share/idle/idle"
    offline_worker(node, "idle", subscription)
    for _ in range(10):
        node.api.publish("idle", "short", expiry_s=1)
    erased = node.api.publish("idle", "erased")
    await_group(node, subscription, backlog=1)
    node.ctl("erasure", "message", "idle", erased)
    await_group(node, subscription, backlog=0, oldest_ms=0)


def test_a_qos_2_job_that_ends_with_its_session_is_counted(cluster: Cluster) -> None:
    def abandoned() -> float:
        return sum(it.api.metric("magpie_share_abandoned_total") for it in cluster.nodes)

    node, subscription = cluster.nodes[0], "$share/exact/exact"
    before = abandoned()
    offline_worker(node, "exact-other", subscription)
    with contextlib.closing(Client(node.mqtt, "exact", clean=False, properties=packets.session_expiry(600))) as worker:
        worker.subscribe(subscription, qos=2)
        node.api.publish("exact", "job", qos=2)
        worker.receive(packets.PUBLISH)
    Client(node.mqtt, "exact").disconnect()
    wait_until("the job is counted", PATIENCE_S, lambda: abandoned() == before + 1, every=0.2)


def test_the_guide_while_a_node_is_killed(cluster: Cluster) -> None:
    victim = cluster.leader_of("control")
    node, home = cluster.others(victim)[0], cluster.home
    (home / "bin").mkdir()
    (home / "bin/magpie").write_text(f'#!/bin/sh\n[ "$1" = pub ] && set -- "$@" -p {node.mqtt}\nexec {cluster.magpie} "$@"\n')
    (home / "bin/magpie").chmod(0o755)
    (home / "docs").symlink_to(manual.DOCS)
    variables = node.ctl_variables | {"PATH": f"{home}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def run(block: str) -> str:
        return programs.output(["bash", "-ec", block], variables=variables, cwd=home)

    def words(text: str) -> list[str]:
        return re.sub(r"\b([0-9a-z]{20}|\S+T\S+Z)\b", "*", text).split()

    def exported(reporter: Node) -> float | None:
        return reporter.api.metrics().get(series)

    (start, _), (publish, listed) = manual.steps(PAGE, "Run a pool")
    (poison, _), (show, shown), (repair, _) = manual.steps(PAGE, "Handle a job that fails")
    (series,) = re.findall(r"magpie_\w+\{.*\}", manual.blocks(PAGE, "promql")[0])
    script = start.replace(":1883", f":{node.mqtt}") + "trap '' TERM; wait"
    with programs.running(["bash", "-c", script], home / "workers.log", env=os.environ | variables, cwd=home, start_new_session=True) as pool:
        try:
            await_group(node, SUBSCRIPTION, online=3)
            run(publish)
            await_group(node, SUBSCRIPTION, backlog=0)
            assert words(run(f"{publish.splitlines()[-1]} --filter jobs/+")) == words(listed)

            # The workers hang, so that a backlog spans the failover.
            os.killpg(pool.process.pid, signal.SIGSTOP)
            run(publish)
            wait_until("the leader exports the backlog", PATIENCE_S, lambda: exported(victim) == 20, every=0.5)
            victim.kill()
            seen = list[float | None]()
            wait_until("a new leader exports it", PATIENCE_S, lambda: seen.extend(map(exported, cluster.others(victim))) or any(seen))
            assert set(seen) <= {None, 20}, "no lower figure may shrink the pool"
            os.killpg(pool.process.pid, signal.SIGCONT)

            run(poison)
            await_group(node, SUBSCRIPTION, backlog=0, dead_letters=1)
            assert words(run(show)) == words(shown)
            wait_until("the alarm is raised", PATIENCE_S, lambda: "keeps 1 dead letters" in node.ctl("alarms", code=None).stdout, every=0.5)
            run(repair)
            await_group(node, SUBSCRIPTION, backlog=0, dead_letters=0)
            assert [gzip.decompress((home / f"report-{it}.txt.gz").read_bytes()) for it in range(1, 22)] == [f"report {it}\n".encode() for it in range(1, 22)]
            assert pool.log.read_text().count("FileNotFoundError") == 5
            run(manual.blocks(PAGE, "sh", "Handle a worker that hangs")[0])

            os.killpg(pool.process.pid, signal.SIGTERM)
            await_group(node, SUBSCRIPTION, online=0, members=3)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(pool.process.pid, signal.SIGKILL)
