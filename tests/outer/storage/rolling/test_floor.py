"""What keeps a cluster below the floor of the data format from serving, and how the operator ends that."""

import socket

import pytest

from kit.cluster import STEADY, variables
from report import wait_until
from storage.rolling import released
from storage.stored.sample import FLOOR, SampleCluster, marked_format, mosquitto, unpack

# The first test may have to build a release.
pytestmark = [pytest.mark.debug, pytest.mark.timeout(4800)]


def sample(magpie, name):
    cluster = SampleCluster(magpie)
    unpack(name, cluster.home)
    return cluster.configure({"cluster.heartbeat": STEADY["MAGPIE_CLUSTER__HEARTBEAT"]})


def release(name=released.NAME):
    return released.binary(name) or pytest.skip(released.MISSING)


def restart(nodes, magpie, settings=None):
    """Stops all of them, and then starts them."""
    for node in nodes:
        node.kill()
    for node in nodes:
        node.run_by(magpie, variables(settings or {}))
        node.start()


def assert_waits(node, data_format, *texts):
    wait_until(f"{node.name} waits with {texts}", 60, lambda: not node.is_ready() and all(text in node.readiness()[1] for text in texts))
    node.await_log("WARN", *texts)
    assert marked_format(node) == data_format
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((node.host, node.mqtt))
    assert texts[0] in node.api.call("POST", "/publish", {"topic": "early", "payload": "x"}, 503)["error"]
    assert texts[0] in node.ctl("status", code=None).stdout


def assert_serves(node):
    wait_until(f"{node.name} is ready", 120, node.is_ready)
    assert mosquitto("sub", node, "-t", "kept/#", "-C", "1", "-W", "30") == ["retained"]


@pytest.mark.long
def test_a_lost_member_is_named_and_can_be_removed(magpie):
    cluster = sample(magpie, "format-6")
    one, two, _ = cluster.nodes
    cluster.nodes.pop()
    cluster.wait_ready = lambda: 0
    with cluster:
        assert_waits(one, 6, "start node3", "magpie ctl remove")
        wait_until("node3 is removed", 90, lambda: one.ctl("remove", "node3", code=None).returncode == 0, every=1)
        for node in (one, two):
            assert_serves(node)
            assert marked_format(node) == FLOOR
        assert "only 2 of its 3 replicas" in one.ctl("replication-factor").stderr


@pytest.mark.parametrize(("name", "data_format"), [(released.NAME, FLOOR - 1), pytest.param("0.6.0", 7, marks=pytest.mark.long)])
def test_older_nodes_are_named_and_keep_serving(magpie, name, data_format):
    cluster = sample(release(name), f"format-{data_format}")
    with cluster.without_clock_hold() if name == "0.6.0" else cluster:
        new, *old = cluster.nodes
        restart([new], magpie)
        assert_waits(new, data_format, "An older release runs on", "node2", "node3", "the old binary on this node", f"all nodes run {released.NAME}")
        # The sample's age begins a short clock hold, which has an alarm of its own.
        wait_until("one alarm is critical", 30, lambda: [it["kind"] for it in new.api.alarms() if it["severity"] == "critical"] == ["node_not_ready"])
        assert new.api.get("/upgrade")["waits_for"][0]["why"].endswith("runs an older release")
        for node in old:
            assert_serves(node)
        old[0].api.publish("meanwhile", "stored", qos=1, retain=True)
        assert not new.leads()

        restart([new], release(name))
        assert_serves(new)
        restart(cluster.nodes, magpie)
        cluster.wait_ready()
        assert mosquitto("sub", new, "-t", "meanwhile", "-C", "1", "-W", "30") == ["stored"]

        # The floor is the format of the last release, so the way back to that one stays open.
        restart([new], release())
        assert_serves(new)


@pytest.mark.long
def test_more_data_than_the_budget_waits_for_the_operator(magpie):
    """Format 7 is the last one without a ceiling of memory."""
    with sample(release("0.6.0"), "format-7").without_clock_hold() as cluster:
        one, two, three = cluster.nodes
        for number in range(72):
            one.api.publish(f"picture/{number}", "x" * (512 << 10), qos=1, retain=True)
        restart([one, two], magpie)
        restart([three], magpie, {"memory_max": "64MiB"})
        for node in (one, three):
            assert_waits(node, 7, "The data on node3 exceeds", "memory_max", "magpie ctl upgrade")
        one.ctl("upgrade")
        assert_serves(one)
        assert len(mosquitto("sub", one, "-t", "picture/#", "-F", "%t", "-C", "72", "-W", "60")) == 72
