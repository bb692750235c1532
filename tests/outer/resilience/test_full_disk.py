"""Clients fill the disks until their messages are refused. Deleting their data must bring the cluster back, whatever it was.

It needs root and loop devices.
"""

import contextlib
import itertools
import os
import shutil
import time
from dataclasses import dataclass

import pytest

import packets
from disks import Disk, why_not
from kit.api import path
from kit.cluster import STEADY, Cluster
from kit.mqtt.blocking import Client
from report import say, wait_until

pytestmark = [pytest.mark.default, pytest.mark.timeout(1200)]

MIB = 1 << 20
DISK_BYTES = 880 * MIB
MAKE = ("mkfs.ext4", "-q", "-F", "-m", "0")
PICTURE = os.urandom(500_000)
WINDOW = 16
QUOTA_EXCEEDED = 0x97
# The log frees its space when its entries have aged, so only a refusal that outlasts them shows a full disk.
LOG_RETAIN_S = 2
SETTLED_WITHIN_S = 8
RECOVERED_WITHIN_S = 150
# An empty store has up to 48 MiB of garbage, and reserves 64 MiB.
EMPTY_MIB = 48 + 64 + 8
SETTINGS = {
    "partitions": 8,
    "cluster.log_retain": f"{LOG_RETAIN_S}s",
    "session.publish_deadline": "50s",
    "cluster.delayed": True,
    "cluster.user_delayed_bytes_max": "512MiB",
    "cluster.session_bytes_max": "4GiB",
}


def publish(client, messages, retain=False):
    """Sends one window at QoS 1, and returns the topics that were accepted. The others must be refused for lack of space."""
    client.send(b"".join(packets.publish(*message, 1, number, retain=retain) for number, message in enumerate(messages, 1)), 60)
    codes = {answer.packet_id: answer.code for answer in (client.receive(packets.PUBACK, 60) for _ in messages)}
    assert all(code < 0x80 or code == QUOTA_EXCEEDED for code in codes.values()), codes
    return [topic for number, (topic, _) in enumerate(messages, 1) if codes[number] < 0x80]


def connect(node, name="camera"):
    return contextlib.closing(Client(node.mqtt, name, keep_alive_s=0))


def leave_session(node):
    viewer = Client(node.mqtt, "viewer", 4, clean=False)
    viewer.subscribe("pictures/#", qos=1)
    viewer.disconnect()


def keep_history(node):
    node.api.keep_history("pictures/#")


def clear_with_ctl(node, topics):
    node.ctl("retained", "clear", topics[0])
    # The command calls this route, and a process for each topic would take long.
    for topic in topics[1:]:
        node.api.call("DELETE", path("retained", topic), status=204)


def clear_with_messages(node, topics):
    with connect(node) as client:
        for at in range(0, len(topics), WINDOW):
            window = topics[at:at + WINDOW]
            assert publish(client, [(topic, b"") for topic in window], retain=True) == window


def clear_at_qos0(node, topics):
    with connect(node) as client:
        client.send(b"".join(packets.publish(topic, retain=True) for topic in topics))
        client.disconnect()


def clear_a_third(node, topics):
    """The rewrite of the store then needs space for the others."""
    clear_with_ctl(node, topics[::3])


def delete_session(node, _):
    node.ctl("sessions", "delete", "viewer")


def consume(node, topics):
    viewer = Client(node.mqtt, "viewer", 4, clean=False, keep_alive_s=0)
    missing = set(topics)
    while missing:
        message = viewer.receive(packets.PUBLISH, 60)
        assert message.payload == PICTURE
        missing.discard(message.topic)
        viewer.answer(message)
    viewer.disconnect()


def list_scheduled(node):
    return [message for page in node.api.pages("/delayed") for message in page["messages"]]


def cancel_scheduled(node, _):
    for message in list_scheduled(node):
        node.api.call("DELETE", path("delayed", message["id"]), status=204)


def await_scheduled(node, _):
    wait_until("the scheduled messages are published", 2 * RECOVERED_WITHIN_S, lambda: not list_scheduled(node), every=1)


def remove_history(node, _):
    node.ctl("history", "remove", "--yes", "pictures/#")


@dataclass(frozen=True)
class Story:
    """`prepare` and `clear` are the steps that make the cluster store the pictures, and that delete them."""

    clear: tuple
    prepare: tuple = ()
    prefix: str = ""
    retain: bool = False
    leaves_pictures: bool = False


STORIES = {
    "retained-ctl": Story((clear_with_ctl,), retain=True),
    "retained-empty": Story((clear_with_messages,), retain=True),
    "retained-qos0": Story((clear_at_qos0,), retain=True),
    "retained-third": Story((clear_a_third,), retain=True, leaves_pictures=True),
    "queued-deleted": Story((delete_session,), (leave_session,)),
    "queued-consumed": Story((consume,), (leave_session,)),
    "scheduled-cancelled": Story((cancel_scheduled,), prefix="$delayed/86400/"),
    "scheduled-due": Story((await_scheduled,), prefix="$delayed/150/"),
    "history": Story((remove_history,), (keep_history,)),
    "everything": Story((clear_with_messages, delete_session, remove_history), (leave_session, keep_history), retain=True),
}

# The sizes of the nodes' disks. The clients use the first node.
LAYOUTS = {
    "one": (DISK_BYTES,),
    "three": (DISK_BYTES,) * 3,
    "unequal": (8 * DISK_BYTES, DISK_BYTES, DISK_BYTES),
}


def fill(cluster, story, settled_s):
    """Publishes pictures until all are refused and the disks are at rest for that long. Returns their topics."""
    topics, numbers = [], itertools.count()
    with connect(cluster.nodes[0]) as client:
        changed_at, free = time.monotonic(), None
        while time.monotonic() - changed_at < settled_s:
            accepted = publish(client, [(f"{story.prefix}pictures/{next(numbers)}", PICTURE) for _ in range(WINDOW)], story.retain)
            topics += accepted
            assert len(topics) * len(PICTURE) < DISK_BYTES, "the pictures are not stored"
            before, free = free, [free_mib(node) for node in cluster.nodes]
            if accepted or free != before:
                changed_at = time.monotonic()
            if not accepted:
                time.sleep(1)
    return topics


def free_mib(node):
    return shutil.disk_usage(node.directory).free // MIB


def used_mib(node):
    """Returns the space of each directory in the data directory."""
    # A running node may delete a file meanwhile.
    while True:
        with contextlib.suppress(FileNotFoundError):
            parts = (it for it in sorted(node.directory.iterdir()) if it.is_dir())
            return {it.name: sum(file.stat().st_blocks for file in it.rglob("*")) * 512 // MIB for it in parts}


def is_empty(node):
    return sum(mib for name, mib in used_mib(node).items() if name != "log") <= EMPTY_MIB


def has_recovered(cluster):
    """Whether every node is ready, and accepts pictures."""
    for node in cluster.nodes:
        if not node.is_ready() or any(kind == "disk_full" for kind, _ in node.alarms()):
            return False
        with connect(node, "probe") as client:
            if len(publish(client, [(f"probe/{number}", PICTURE) for number in range(WINDOW)])) < WINDOW:
                return False
    return True


def describe(cluster):
    return "; ".join(f"{node.name} has {free_mib(node)} MiB free, and uses {used_mib(node)}" for node in cluster.nodes)


def cases():
    """Each story runs on one node and on three, with a restart in one of them. The default `log_retain` leaves the pictures in the log."""
    listed = [(story, layout, (number + at) % 2 == 1, LOG_RETAIN_S) for number, story in enumerate(STORIES) for at, layout in enumerate(("one", "three"))]
    for story in ("retained-ctl", "queued-deleted"):
        listed += [(story, "unequal", False, LOG_RETAIN_S), (story, "three", True, 60)]
    for case in listed:
        story, layout, restarts, log_retain_s = case
        name = f"{story}-{layout}{'-restart' * restarts}-{log_retain_s}s"
        yield pytest.param(*case, id=name, marks=() if name == "retained-empty-one-restart-2s" else pytest.mark.long)


@pytest.mark.parametrize(("name", "layout", "restarts", "log_retain_s"), list(cases()))
def test_deleting_the_data_ends_the_refusals(magpie, name, layout, restarts, log_retain_s):
    if why := why_not():
        pytest.skip(why)
    story, sizes = STORIES[name], LAYOUTS[layout]
    cluster = Cluster(magpie, len(sizes), STEADY, SETTINGS | {"cluster.log_retain": f"{log_retain_s}s"})
    node = cluster.nodes[0]
    with cluster.keeping_home(), contextlib.ExitStack() as ends:
        for member, size in zip(cluster.nodes, sizes, strict=True):
            ends.callback(Disk(member, cluster.home, size, MAKE, "loop").remove)
        ends.enter_context(cluster)
        ends.callback(lambda: say(f"       at the end: {describe(cluster)}"))
        node.api.publish("bystander", "kept", retain=True)
        for step in story.prepare:
            step(node)

        topics = fill(cluster, story, log_retain_s * 9 / 8 + SETTLED_WITHIN_S)
        say(f"       full with {len(topics) * len(PICTURE) // MIB} MiB: {describe(cluster)}")
        assert len(topics) * len(PICTURE) > DISK_BYTES / 20, "the refusals begin too early"
        if restarts:
            cluster.crash()
        cluster.wait_ready()

        for step in story.clear:
            step(node, topics)
        took_s = wait_until("the cluster accepts pictures again", RECOVERED_WITHIN_S, lambda: has_recovered(cluster), every=1)
        say(f"       recovered after {took_s:.0f} s")
        if not story.leaves_pictures:
            wait_until("the pictures have left the disks", RECOVERED_WITHIN_S, lambda: all(map(is_empty, cluster.nodes)), every=1)
        with connect(cluster.nodes[-1], "reader") as reader:
            reader.subscribe("bystander")
            assert reader.receive(packets.PUBLISH).payload == b"kept"
        for member in cluster.nodes:
            assert "checkpoints are paused" not in member.log.read_text(), f"{member.name} has run out of space for its checkpoints"


@pytest.mark.long
def test_sessions_stop_at_the_reserve_and_deleting_them_frees_the_disk(magpie):
    def begin_session(name):
        """Returns whether the node has accepted the session, with its long filters."""
        try:
            client = Client(node.mqtt, name, clean=False, properties=packets.session_expiry(3600))
        except packets.Closed as refusal:
            assert f"{QUOTA_EXCEEDED:#x}" in str(refusal)
            return False
        client.send(packets.subscribe([f"{name}/{it}/{os.urandom(15_000).hex()}" for it in range(20)], qos=1))
        client.receive(packets.SUBACK, 60)
        client.disconnect()
        return True

    if why := why_not():
        pytest.skip(why)
    cluster = Cluster(magpie, 1, STEADY, SETTINGS)
    (node,) = cluster.nodes
    with cluster.keeping_home(), contextlib.ExitStack() as ends:
        ends.callback(Disk(node, cluster.home, DISK_BYTES, MAKE, "loop").remove)
        ends.enter_context(cluster)
        names, accepted_at = [], time.monotonic()
        while time.monotonic() - accepted_at < 2 * SETTLED_WITHIN_S:
            assert node.is_ready(), describe(cluster)
            if begin_session(name := f"phone{len(names)}"):
                names.append(name)
                accepted_at = time.monotonic()
            else:
                time.sleep(1)
        say(f"       full with {len(names)} sessions: {describe(cluster)}")
        assert begin_session(names[0]), "a session cannot be resumed"

        for name in names:
            node.api.call("DELETE", path("sessions", name), status=204)
        wait_until("the node accepts pictures again", RECOVERED_WITHIN_S, lambda: has_recovered(cluster), every=1)
        wait_until("the node accepts sessions again", RECOVERED_WITHIN_S, lambda: begin_session("late"), every=1)
