#!/usr/bin/env python3
"""Opens what released versions have stored, and finds and delivers everything.

`stored/VERSION.tar.xz` has the data directories of three nodes, and from format 4 on backups. From format 6 on, `awaiting` is a
restored node that still waits for its history. They were made by
`stored.py --make VERSION --magpie BINARY`, with the binary of that release, and are never made again: what a release wrote is what it wrote.

Each sample waits for a delayed will, and all have the same ports. With root, several are checked at once, each in its own network
namespace.
"""

import argparse
import contextlib
import ctypes
import json
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import packets
import stored_features
from kit.mqtt.blocking import Client
from nodes import CALM, Node, free_ports
from report import Suite, check, wait_until

STORED = Path(__file__).with_name("stored")
# The nodes know each other by these, so they are fixed; below the ports of the other suites, and of outgoing connections.
CLUSTER_PORTS = (19881, 19882, 19883)
CLONE_NEWNET = 0x4000_0000
WILL_DELAY_S = 30
CLUSTERS_MAX = 3
SETTINGS = {**CALM, "MAGPIE_PARTITIONS": "8", "MAGPIE_CLUSTER__EVENTS": "true", **stored_features.SETTINGS}
UNRELEASED_ID = 7
CHAT = [f"message {number}" for number in range(20)]
JOBS = [f"job {number}" for number in range(12)]
LOG = [f"line {number}" for number in range(5)]
ANN = ("-u", "ann", "-P", "correct horse")


class Three:
    """Three nodes on the directories in `home`."""

    def __init__(self, magpie, home, settings):
        for secret in ("secret", "token"):
            (home / secret).write_text("0123456789abcdef0123456789abcdef")
        base = free_ports(6)
        seeds = ",".join(f"127.0.0.1:{port}" for port in CLUSTER_PORTS)
        self.magpie = magpie
        self.settings = settings
        self.nodes = [Node(f"node{number + 1}", magpie, home, base + number, base + 3 + number, port, seeds, ())
                      for number, port in enumerate(CLUSTER_PORTS)]

    def __enter__(self):
        for node in self.nodes:
            node.environment = self.settings
            node.start()
        try:
            wait_until("all nodes ready", 120, lambda: all(node.is_ready() for node in self.nodes), every=0.25)
        except BaseException:
            self.__exit__(None, None, None)
            raise
        return self

    def __exit__(self, *_):
        for node in self.nodes:
            if node.process:
                node.kill()

    def stop(self):
        for node in self.nodes:
            node.process.terminate()
        for node in self.nodes:
            node.process.wait(40)

    def ctl(self, *arguments, told=None):
        return stored_features.ctl(self.magpie, self.nodes[0], *arguments, stdin=told)


def publish_once(node):
    """Publishes with an idempotency key, and returns the message id."""
    return stored_features.api(node, "POST", "/publish", {"topic": "keyed", "payload": "once", "key": "17"})["id"]


def tool(name, node, *arguments, seconds=90):
    """A stock client; its lines. It has more time than its own `-W` allows, so that what it got is told."""
    done = subprocess.run([name, "-p", str(node.mqtt), *arguments], capture_output=True, text=True, timeout=seconds, check=False)
    return done.stdout.splitlines()


def persistent(node, name, is_session_present):
    client = Client(node.mqtt, name, 4, clean=False)
    check(client.connack.is_session_present == is_session_present, f"{name} got {client.connack}")
    return client


def expect(client, kind, packet_id):
    packet = client.take(30)
    check([packet] == packets.split(packets.acknowledge(kind, packet_id))[0], f"{packet} is not packet type {kind} with the id {packet_id}")


def publish_unreleased(node, is_retry):
    """Stops a QoS 2 handshake before its PUBREL."""
    sender = persistent(node, "sender", is_retry)
    sender.send(packets.publish("chat/once", b"exactly once", 2, UNRELEASED_ID, 4, dup=is_retry))
    expect(sender, packets.PUBREC, UNRELEASED_ID)
    return sender


def make(magpie, version):
    """Everything that lasts."""
    STORED.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="magpie-stored-") as home:
        home = Path(home)
        with Three(magpie, home, SETTINGS | stored_features.MAKING) as three:
            one, two, three_ = three.nodes
            three.ctl("user", "add", "ann", told="correct horse\n")
            three.ctl("acl", "add", "allow", "all", "#")
            three.ctl("acl", "add", "deny", "subscribe", "secret/#")
            three.ctl("ban", "add", "client:bad", "--reason", "spam")
            tool("mosquitto_sub", one, "-i", "old", "-c", "-q", "2", "-t", "chat/#", "-E")
            tool("mosquitto_sub", two, "-i", "new", "-c", "-V", "5", "-x", "4294967295", "-q", "2", "-t", "chat/#", "-E")
            tool("mosquitto_sub", three_, "-i", "worker", "-c", "-q", "1", "-t", "$share/workers/jobs", "-E")
            tool("mosquitto_pub", one, "-q", "1", "-r", "-t", "kept/a", "-m", "retained")
            for number, text in enumerate(CHAT):
                tool("mosquitto_pub", three.nodes[number % 3], "-q", str(1 + number % 2), "-t", "chat/room", "-m", text)
            for text in JOBS:
                tool("mosquitto_pub", two, "-q", "1", "-t", "jobs", "-m", text)
            (home / "id").write_text(publish_once(one))
            # A user with limits, whose sleeping phone the backend subscribes.
            three.ctl("user", "limits", "ann", "--publish-rate", "7")
            tool("mosquitto_sub", one, "-i", "phone", "-c", *ANN, "-q", "1", "-t", "none", "-E")
            three.ctl("user", "subscribe", "ann", "calls/ann")
            tool("mosquitto_pub", two, "-q", "1", "-t", "calls/ann", "-m", "ring")
            (home / "calls").write_text("ring")
            # A group that keeps the order of each topic.
            tool("mosquitto_sub", three_, "-i", "scribe", "-c", "-q", "1", "-t", "$share/scribes;magpie-order=topic/log", "-E")
            for text in LOG:
                tool("mosquitto_pub", one, "-q", "1", "-t", "log", "-m", text)
            stored_features.make(magpie, one, home)
            # Received, and not released: a repeat must not be delivered again.
            _sender = publish_unreleased(one, is_retry=False)
            # Delivered and not completed.
            receiver = persistent(two, "receiver", False)
            receiver.subscribe("half", qos=2)
            tool("mosquitto_pub", one, "-q", "2", "-t", "half", "-m", "x")
            delivery = receiver.receive(packets.PUBLISH)
            check(delivery.qos == 2, f"{delivery} is not of QoS 2")
            packet_id = delivery.packet_id
            receiver.send(packets.acknowledge(packets.PUBREC, packet_id))
            expect(receiver, packets.PUBREL, packet_id)
            (home / "packet_id").write_text(f"{packet_id:04x}")
            wisher = subprocess.Popen(["mosquitto_sub", "-p", str(one.mqtt), "-i", "wisher", "-c", "-V", "5", "-x", "600", "-q", "1", "-t", "none",
                                       "--will-topic", "gone/wisher", "--will-payload", "bye", "--will-qos", "1", "-D", "will", "will-delay-interval",
                                       str(WILL_DELAY_S)])
            wait_until("the wisher has a session", 30, lambda: '"wisher"' in one.session("wisher"))
            wisher.send_signal(signal.SIGKILL)
            wisher.wait()
            time.sleep(2)
            three.ctl("backup", str(home / "magpie.backup"))
            three.ctl("backup", str(home / "chain"), "--incremental", "--per-partition")
            three.stop()
        check(all(map(stored_features.is_deferred_on_disk, three.nodes)), "the deferred erasure is already complete")
        subprocess.run([magpie, "restore", home / "chain", "--state-only", "--yes", "--data-dir", home / "awaiting"], timeout=120, check=True)
        with tarfile.open(STORED / f"{version}.tar.xz", "w:xz", preset=9) as archive:
            for name in ("node1", "node2", "node3", "packet_id", "id", "calls", "api_key", "magpie.backup", "chain", "awaiting",
                         stored_features.FORMAT_5, stored_features.FORMAT_6):
                # Without what only keeps room on the disk.
                archive.add(home / name, name, filter=lambda entry: None if entry.name.endswith("reserve") else entry)


def unpack(archive, home):
    """Leaves holes for the zeros in preallocated files, which are hundreds of megabytes."""
    zeros = bytes(1 << 16)
    with tarfile.open(archive) as stored:
        for entry in stored:
            path = home / entry.name
            if entry.isdir():
                path.mkdir()
            else:
                with stored.extractfile(entry) as source, path.open("wb") as file:
                    while block := source.read(len(zeros)):
                        if block == zeros:
                            file.seek(source.tell())
                        else:
                            file.write(block)
                    file.truncate()
            path.chmod(entry.mode)


def isolate_thread():
    """Gives this thread and its children a network namespace, if the system permits that."""
    is_isolated = sys.platform == "linux" and shutil.which("ip") and ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
    if is_isolated:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    return is_isolated


def opened(magpie, archive, on_exit):
    """Checks that the sample is complete, and that its messages are delivered."""
    isolate_thread()
    with tempfile.TemporaryDirectory(prefix="magpie-stored-") as home:
        home = Path(home)
        unpack(archive, home)
        with on_exit.push(Three(magpie, home, SETTINGS)) as three, contextlib.ExitStack() as ends:
            one, two, three_ = three.nodes
            wills = subprocess.Popen(["mosquitto_sub", "-p", str(one.mqtt), "-q", "1", "-t", "gone/#", "-C", "1", "-W", "90"],
                                     stdout=subprocess.PIPE, text=True)
            ends.callback(wills.kill)
            # The sender repeats what it does not know to have arrived.
            sender = publish_unreleased(two, is_retry=True)
            sender.send(packets.acknowledge(packets.PUBREL, UNRELEASED_ID))
            expect(sender, packets.PUBCOMP, UNRELEASED_ID)
            # Behind a repeat that was taken for a new message, in the order of their topic: who has got this has got the repeat, too.
            tool("mosquitto_pub", two, "-q", "2", "-t", "chat/once", "-m", "end")
            for node, client, version in ((two, "old", ()), (three_, "new", ("-V", "5", "-x", "4294967295"))):
                # The sender's messages are of another topic: they may come in between.
                lines = tool("mosquitto_sub", node, "-i", client, "-c", *version, "-q", "2", "-t", "chat/#", "-C", str(len(CHAT) + 2), "-W", "60")
                check(sorted(lines) == sorted([*CHAT, "exactly once", "end"]), f"{client} got {lines}")
                # In order by QoS: one of QoS 2 is shown when its handshake is over.
                for qos in (1, 2):
                    of_qos = CHAT[qos - 1::2]
                    check([line for line in lines if line in of_qos] == of_qos, f"{client} got {lines}")
            jobs = tool("mosquitto_sub", one, "-i", "worker", "-c", "-q", "1", "-t", "$share/workers/jobs", "-C", str(len(JOBS)), "-W", "60")
            check(sorted(jobs) == sorted(JOBS), f"the worker got {jobs}")
            check(tool("mosquitto_sub", three_, "-t", "kept/#", "-C", "1", "-W", "30") == ["retained"], "the retained message is gone")
            if (home / "id").exists():
                check(publish_once(two) == (home / "id").read_text(), "a repeat is a new message")
            if (home / "calls").exists():
                check_people(three, home)
            expect(persistent(three_, "receiver", True), packets.PUBREL, int((home / "packet_id").read_text(), 16))
            check("ann" in three.ctl("user", "list"), "the user is gone")
            rules = three.ctl("acl", "list")
            check("secret/#" in rules and "deny" in rules, f"the rules are {rules}")
            check("client:bad" in three.ctl("ban", "list"), "the ban is gone")
            if (home / "api_key").exists():
                stored_features.check_stored(magpie, two, home)
                check_upgrade(three, home)
                stored_features.check_delivered(magpie, two, home)
            told = wills.communicate(timeout=100)[0].split()
            check(told == ["bye"], f"the will is {told}")


def check_upgrade(three, home):
    """The data is the same in the newest format, after every row was written to the store and read from it again."""
    three.ctl("upgrade")
    three.ctl("erasure", "topic", "long/none")
    three.ctl("erasure", "flush")
    check(not any(map(stored_features.is_deferred_on_disk, three.nodes)), "the deferred erasure has left its message on a disk")
    node = three.nodes[1]
    node.stop()
    node.start()
    wait_until("the node is ready again", 120, node.is_ready, every=0.25)
    stored_features.check_stored(three.magpie, node, home)
    stored_features.check_marker(node)


def check_people(three, home):
    """What came with data format 3."""
    one, two, _ = three.nodes
    calls = tool("mosquitto_sub", two, "-i", "phone", "-c", *ANN, "-q", "1", "-t", "none", "-C", "1", "-W", "60")
    check(calls == [(home / "calls").read_text()], f"the phone got {calls}")
    (ann,) = [user for user in json.loads(three.ctl("--json", "user", "list"))["users"] if user["name"] == "ann"]
    check(ann["limits"] == {"publish_rate": 7}, f"ann is {ann}")
    log = tool("mosquitto_sub", one, "-i", "scribe", "-c", "-q", "1", "-t", "$share/scribes;magpie-order=topic/log", "-C", str(len(LOG)), "-W", "60")
    check(log == LOG, f"the scribe got {log}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--make", metavar="VERSION")
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    if arguments.make:
        return make(arguments.magpie.resolve(), arguments.make)
    suite = Suite("stored", arguments.seed)
    # The newest samples have the most to check.
    archives = sorted(STORED.glob("*.tar.xz"), reverse=True)
    check(archives, f"{STORED} is empty")
    running = threading.Semaphore(CLUSTERS_MAX if isolate_thread() else 1)
    # An interrupt stops the nodes first, which ends the threads.
    with ThreadPoolExecutor(CLUSTERS_MAX) as pool, contextlib.ExitStack() as on_exit:
        for archive in archives:
            name = f"what {archive.name.removesuffix('.tar.xz')} stored is found and delivered"
            running.acquire()
            step = pool.submit(suite.step, name, opened, arguments.magpie.resolve(), archive, on_exit)
            step.add_done_callback(lambda _: running.release())
        pool.shutdown()
    return suite.end()


if __name__ == "__main__":
    raise SystemExit(main())
