"""Each sample waits for a delayed will, and all have the same ports. With root, several run at once, each in its own network namespace."""

import contextlib
import os
import shutil
import signal
import struct
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

import packets
from kit import programs
from kit.runner.isolation import CLONE_NEWNET, libc
from report import wait_until
from storage.inspection import newest_format
from storage.stored import features, format_7, format_8, format_9
from storage.stored.sample import (
    ANN,
    CHAT,
    FLOOR,
    JOBS,
    LOG,
    NAMES,
    UNRELEASED_ID,
    SampleCluster,
    awaiting_will,
    case,
    expect,
    marked_format,
    mosquitto,
    persistent,
    publish_once,
    publish_unreleased,
    unpack,
)

pytestmark = [pytest.mark.default, pytest.mark.debug]

CLUSTERS_MAX = 4
# The fail points of the raise to the floor. With each step, a later one is armed, so that the other nodes cannot complete the raise.
RAISE_STEPS = [("prepared", "confirmed"), ("marked", "confirmed"), ("confirmed",), ("raised", "partition_raised"), ("partition_raised",)]


@pytest.fixture(scope="module")
def results(request, magpie):
    """Begins to check all selected samples, and yields the future of each."""
    assert NAMES
    selected = [item.callspec.params["name"] for item in request.session.items if item.originalname == "test_all_is_found_and_delivered"]
    with ThreadPoolExecutor(1) as probe:
        can_isolate = probe.submit(isolate_thread).result()
    # After an interrupt, the nodes stop first, which ends the threads.
    with ThreadPoolExecutor(CLUSTERS_MAX if can_isolate else 1) as pool, contextlib.ExitStack() as on_exit:
        yield {name: pool.submit(check_sample, magpie, name, on_exit) for name in selected}
        pool.shutdown(wait=False, cancel_futures=True)


@pytest.mark.parametrize("name", [case(name) for name in NAMES])
def test_all_is_found_and_delivered(results, name):
    if results[name].result():
        pytest.skip("the sample opens and serves, but the kills during its raise need the fail points of a debug build")


def test_a_log_of_format_7_without_its_newest_writes_is_refused(magpie, tmp_path):
    unpack("format-7", tmp_path)
    directory = tmp_path / "node1"
    programs.run([magpie, "inspect", directory])
    offset, segment = struct.unpack_from("<II", (directory / "LOG_END").read_bytes())
    with (directory / f"log/{segment:010}.log").open("r+b") as file:
        size = file.seek(0, os.SEEK_END)
        file.truncate(offset - 64)
        file.truncate(size)
    assert "the newest writes are missing" in programs.run([magpie, "inspect", directory], code=1).stderr


def isolate_thread():
    """Gives this thread and its children a network namespace, if the system permits that."""
    is_isolated = sys.platform == "linux" and shutil.which("ip") and libc.unshare(CLONE_NEWNET) == 0
    if is_isolated:
        programs.run(["ip", "link", "set", "lo", "up"])
    return is_isolated


def check_sample(magpie, name, on_exit):
    """Returns whether it had to leave out the kills."""
    isolate_thread()
    cluster = on_exit.push(SampleCluster(magpie))
    home = cluster.home
    one, two, three = cluster.nodes
    unpack(name, home)
    format_9.load_revocation_list(cluster, home)
    is_raised = marked_format(one) < FLOOR
    has_fail_points = b"FAILPOINTS_FILE" in magpie.read_bytes()
    if is_raised and has_fail_points:
        kill_at_each_step(cluster)
    with cluster:
        assert [marked_format(node) for node in cluster.nodes] == [FLOOR] * 3
        with awaiting_will(one):
            check_sessions(cluster)
            if (home / "api_key").exists():
                features.check_stored(two, home)
                if (home / format_7.FILE).exists():
                    format_7.check_stored(three, home, is_restored=False)
                check_upgrade(cluster)
                features.check_delivered(two, home)
        if (home / format_7.FILE).exists():
            format_7.check_wills(two)
        if (home / format_8.FILE).exists():
            format_8.check_wills(two)
    return is_raised and not has_fail_points


def kill_at_each_step(cluster):
    for steps in RAISE_STEPS:
        for node in cluster.nodes:
            points = cluster.home / f"{node.name}.failpoints"
            points.write_text("".join(f"format.{step} - 1 kill\n" for step in steps))
            node.environment["FAILPOINTS_FILE"] = str(points)
            node.start()
        wait_until(f"a node dies at {steps}", 120, lambda: any(node.process.poll() is not None for node in cluster.nodes), every=0.005)
        for node in cluster.nodes:
            node.process.kill()
        for node in cluster.nodes:
            assert node.process.wait() == -signal.SIGKILL, node.log_tail()
            del node.environment["FAILPOINTS_FILE"]


def check_sessions(cluster):
    home = cluster.home
    one, two, three = cluster.nodes
    # The sender retries, because it has not seen its message arrive.
    sender = publish_unreleased(two, is_retry=True)
    sender.send(packets.acknowledge(packets.PUBREL, UNRELEASED_ID))
    expect(sender, packets.PUBCOMP, UNRELEASED_ID)
    # If the retry was taken for a new message, it arrives before this one.
    mosquitto("pub", two, "-q", "2", "-t", "chat/once", "-m", "end")
    for node, client, version in ((two, "old", ()), (three, "new", ("-V", "5", "-x", "4294967295"))):
        # The sender's messages are of another topic: they may come in between.
        lines = mosquitto("sub", node, "-i", client, "-c", *version, "-q", "2", "-t", "chat/#", "-C", str(len(CHAT) + 2), "-W", "60")
        assert sorted(lines) == sorted([*CHAT, "exactly once", "end"]), f"{client} got {lines}"
        # In order by QoS: one of QoS 2 is shown when its handshake is over.
        for qos in (1, 2):
            of_qos = CHAT[qos - 1::2]
            assert [line for line in lines if line in of_qos] == of_qos, f"{client} got {lines}"
    jobs = mosquitto("sub", one, "-i", "worker", "-c", "-q", "1", "-t", "$share/workers/jobs", "-C", str(len(JOBS)), "-W", "60")
    assert sorted(jobs) == sorted(JOBS), f"the worker got {jobs}"
    assert mosquitto("sub", three, "-t", "kept/#", "-C", "1", "-W", "30") == ["retained"], "the retained message is gone"
    if (home / "id").exists():
        assert publish_once(two) == (home / "id").read_text(), "a retry is a new message"
    if (home / "calls").exists():
        check_people(cluster)
    expect(persistent(three, "receiver", True), packets.PUBREL, int((home / "packet_id").read_text(), 16))
    assert "ann" in one.ctl("user", "list").stdout, "the user is gone"
    rules = one.ctl("acl", "list").stdout
    assert "secret/#" in rules and "deny" in rules, f"the rules are {rules}"
    assert "client:bad" in one.ctl("ban", "list").stdout, "the ban is gone"


def check_upgrade(cluster):
    """The data is the same in the newest format, after every row was written to the store and read from it again."""
    one, two, _ = cluster.nodes
    if marked_format(one) < newest_format(one.magpie):
        one.ctl("upgrade")
    one.ctl("erasure", "topic", "long/none")
    one.ctl("erasure", "flush")
    assert not any(map(features.is_deferred_on_disk, cluster.nodes)), "the deferred erasure has left its message on a disk"
    for node in cluster.nodes:
        format_8.check_flushed(node)
    two.stop()
    two.start()
    cluster.wait_ready()
    features.check_stored(two, cluster.home)
    features.check_marker(two)


def check_people(cluster):
    """Checks the features of data format 3."""
    one, two, _ = cluster.nodes
    calls = mosquitto("sub", two, "-i", "phone", "-c", *ANN, "-q", "1", "-t", "none", "-C", "1", "-W", "60")
    assert calls == [(cluster.home / "calls").read_text()], f"the phone got {calls}"
    (ann,) = [user for user in one.ctl_json("user", "list")["users"] if user["name"] == "ann"]
    assert ann["limits"] == {"publish_rate": 7}, f"ann is {ann}"
    log = mosquitto("sub", one, "-i", "scribe", "-c", "-q", "1", "-t", "$share/scribes;magpie-order=topic/log", "-C", str(len(LOG)), "-W", "60")
    assert log == LOG, f"the scribe got {log}"
