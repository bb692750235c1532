import shutil
import threading

import pytest

import packets
from kit.cluster import CALM, Cluster
from kit.mqtt.blocking import Client
from kit.programs import run
from report import wait_until

pytestmark = pytest.mark.default

METERS = 3000


def test_the_last_state_has_each_meter_once(node):
    meters, is_done = Client(node.mqtt, "meters"), threading.Event()

    def update(numbers):
        meters.send(b"".join(packets.publish(f"meters/{it}", b"1", 1, it + 1, retain=True) for it in numbers))
        for _ in numbers:
            meters.receive(packets.PUBACK)

    def keep_updating():
        while not is_done.is_set():
            update(range(0, METERS, 150))

    for first in range(0, METERS, 100):
        update(range(first, first + 100))
    (updater := threading.Thread(target=keep_updating)).start()
    try:
        for qos in (0, 1):
            printed = run([node.magpie, "sub", "-p", node.mqtt, "-q", qos, "-t", "meters/+", "--retained-only", "-F", "%t"]).stdout.split()
            assert len(printed) == len(set(printed)) == METERS
    finally:
        is_done.set()
        updater.join()


def test_the_last_state_fails_if_a_filter_is_refused(node):
    node.ctl("acl", "add", "allow", "subscribe", "on/#")
    done = run([node.magpie, "sub", "-p", node.mqtt, "-t", "on/#", "-t", "no/#", "--retained-only"], code=None)
    assert done.returncode != 0 and "refuses no/#" in done.stderr


def test_a_node_without_a_cluster_lists_no_members(magpie):
    cluster = Cluster(magpie, 3, CALM)
    node = cluster.nodes[0]
    with cluster.keeping_home():
        node.start()
        try:
            wait_until("the node waits for its seeds", 30, lambda: node.api.attempt("GET", "/status").status == 200)
            assert "not part of a cluster yet" in node.ctl("nodes", code=1).stderr
        finally:
            node.kill()


def test_a_chain_ends_at_a_rollback_that_the_log_has_outgrown(cluster, node):
    backups, snapshot = cluster.home / "backups", cluster.home / "snapshot"
    backups.mkdir()

    def restart(change):
        node.stop()
        change()
        node.start()
        cluster.wait_ready()

    def back_up_after(count):
        for _ in range(count):
            node.api.publish("chat/1")
        return node.ctl("backup", backups, "--incremental").stderr

    node.api.keep_history()
    back_up_after(5)
    restart(lambda: shutil.copytree(node.directory, snapshot))
    assert "a full backup" not in back_up_after(5)
    restart(lambda: (shutil.rmtree(node.directory), snapshot.rename(node.directory)))
    assert "rolled back" in back_up_after(40)
    assert "a full backup" not in back_up_after(1)
