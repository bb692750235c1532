"""Machines that run out of something: room on the disk, file descriptors."""

import contextlib
import os
import resource
import shutil
import socket
import time
from pathlib import Path

import pytest

import packets
from disks import Disk, why_not
from kit.cluster import Cluster
from kit.mqtt.blocking import Client
from kit.programs import run

pytestmark = pytest.mark.release

# A node with nothing in it takes about 300 MiB, and wants 192 MiB beside that.
IMAGE_BYTES = 700 << 20
MAKE = {"ext4": ("mkfs.ext4", "-q", "-F", "-m", "0"), "btrfs": ("mkfs.btrfs", "-q", "-f", "-m", "single")}
PIECE_BYTES = 4096
# A checkpoint is written half a minute after the last.
CHECKPOINT_S = 32
WAITING = 40

KIB, MIB = 1 << 10, 1 << 20
# What is left on each node's disk: before a checkpoint is due, and when the node starts again.
LEFT = ((0, 64 * KIB, MIB), (4 * MIB, 0, 8 * MIB))

FILES_MAX = 256
IDLE = 200


class SmallDisk(Disk):
    """A file system of its own for a node's data, which something else can fill."""

    def __init__(self, node, home, kind):
        super().__init__(node, home, IMAGE_BYTES, MAKE[kind], "loop")
        node.log = self.mount_point / "log"

    def free_bytes(self):
        found = os.statvfs(self.mount_point)
        return found.f_bavail * found.f_frsize

    def fill(self, left):
        """Until so many bytes are left, or the file system gives no more."""
        piece = IMAGE_BYTES
        with (self.mount_point / "something-else").open("ab") as file:
            while piece >= PIECE_BYTES and (more := self.free_bytes() - left) >= PIECE_BYTES:
                piece = min(piece, more)
                try:
                    os.posix_fallocate(file.fileno(), os.fstat(file.fileno()).st_size, piece)
                except OSError:
                    piece //= 2

    def make_room(self):
        (self.mount_point / "something-else").unlink()
        # btrfs counts it as free only half a minute later otherwise.
        run(["sync", "--file-system", self.mount_point])


def leave_messages(node, count):
    """Queues messages for an offline client."""
    reader = Client(node.mqtt, "away", 4, clean=False)
    reader.subscribe("waiting", qos=1)
    reader.disconnect()
    writer = Client(node.mqtt, "writer", 4)
    for number in range(1, count + 1):
        writer.publish("waiting", b"%06d" % number + b"." * 50_000, seconds=12)
    writer.disconnect()


def take_messages(node, count):
    """The client comes back, and gets each message once, in order."""
    reader = Client(node.mqtt, "away", 4, clean=False)
    assert reader.connack.is_session_present
    for number in range(1, count + 1):
        message = reader.receive(seconds=20)
        assert (message.kind, message.payload[:6]) == (packets.PUBLISH, b"%06d" % number)
        reader.send(packets.acknowledge(packets.PUBACK, message.packet_id))
    reader.disconnect()


def check_refusal(node):
    """MQTT 3.1.1 can refuse a message only by closing the connection."""
    writer = Client(node.mqtt, "late", 4)
    writer.send(packets.publish("waiting", b"late", 1, version=4))
    with pytest.raises(packets.Closed):
        writer.receive(seconds=12)


def check_alive(nodes):
    for node in nodes:
        assert node.process.poll() is None, f"{node.name} ended with {node.process.poll()}:\n{node.log_tail()}"


def stay_alive(cluster, seconds, disks, left):
    """Something else takes what the nodes give back meanwhile."""
    until = time.monotonic() + seconds
    while time.monotonic() < until:
        fill(disks, left)
        check_alive(cluster.nodes)
        time.sleep(0.2)


def fill(disks, left):
    for disk, rest in zip(disks, left, strict=True):
        disk.fill(rest)


def test_nodes_survive_full_disks(magpie):
    """All nodes at once, each with another rest of room, through a checkpoint, a kill and a restart."""
    if why := why_not():
        pytest.skip(why)
    has_btrfs = shutil.which("mkfs.btrfs") and "btrfs" in Path("/proc/filesystems").read_text()
    kinds = ("ext4", "ext4", "btrfs" if has_btrfs else "ext4")
    cluster = Cluster(magpie)
    with cluster.keeping_home(), contextlib.ExitStack() as ends:
        disks = []
        for node, kind in zip(cluster.nodes, kinds, strict=True):
            disks.append(SmallDisk(node, cluster.home, kind))
            ends.callback(disks[-1].remove)
        ends.enter_context(cluster)
        started = time.monotonic()
        leave_messages(cluster.nodes[0], WAITING)
        stay_alive(cluster, started + CHECKPOINT_S - time.monotonic(), disks, LEFT[0])
        for node in cluster.nodes:
            why = node.readiness()[1]
            assert "the disk is full" in why, f"{node.name} does not say that its disk is full: {why}"
            check_refusal(node)
        for node in cluster.nodes:
            node.kill()
        fill(disks, LEFT[1])
        for node in cluster.nodes:
            node.start()
        stay_alive(cluster, 5, disks, LEFT[1])
        for disk in disks:
            disk.make_room()
        print(f"all nodes ready {cluster.wait_ready():.1f} s after there was room")
        take_messages(cluster.nodes[1], WAITING)
        check_alive(cluster.nodes)
    if not has_btrfs:
        pytest.skip("this machine has no btrfs; the case has passed on ext4 alone")


def count_log_files(node):
    return sum(name.endswith(".log") for name in os.listdir(node.directory / "log"))


def test_the_log_gets_new_files_while_idle_connections_take_all_descriptors(magpie):
    own = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (own[1], own[1]))
    cluster = Cluster(magpie)
    for node in cluster.nodes:
        node.arguments[:0] = ["prlimit", f"--nofile={FILES_MAX}:{FILES_MAX}"]
    with cluster, contextlib.ExitStack() as idle:
        leave_messages(cluster.nodes[0], WAITING)
        writer = Client(cluster.nodes[0].mqtt, "busy", 4)
        for node in cluster.nodes:
            for port in (node.mqtt, node.http, node.cluster):
                for _ in range(IDLE):
                    one = idle.enter_context(socket.socket())
                    # Those that the node does not accept yet wait in the system.
                    one.setblocking(False)
                    one.connect_ex((node.host, port))
        # More than the three files that the log has. It drops some again soon after a checkpoint, so they are counted meanwhile.
        files = [0] * len(cluster.nodes)
        for _ in range(210):
            writer.publish("busy", bytes(1_000_000), seconds=12)
            files = [max(most, count_log_files(node)) for most, node in zip(files, cluster.nodes, strict=True)]
        check_alive(cluster.nodes)
        idle.close()
        writer.disconnect()
        print(f"all nodes ready {cluster.wait_ready():.1f} s after the idle ones were gone")
        take_messages(cluster.nodes[1], WAITING)
        for node in cluster.nodes:
            assert "the limit of open files is low" in node.log.read_text(), f"{node.name} does not warn of the low limit"
        assert min(files) > 3, f"the log needed no new file: {files}"
