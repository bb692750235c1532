"""Makes the sample of a release. In `tests/outer`, run `python -m storage.stored.making format-N BINARY`."""

import sys
import tarfile
from pathlib import Path

import packets
from kit import programs
from kit.cluster import Cluster
from kit.mqtt.blocking import Client
from report import check
from storage.inspection import payloads
from storage.stored import features, format_7, format_8, format_9
from storage.stored.sample import ANN, CHAT, JOBS, LOG, SAMPLES, SampleCluster, expect, mosquitto, persistent, publish_once, publish_unreleased

CONTENT = ("node1", "node2", "node3", "packet_id", "id", "calls", "api_key", "magpie.backup", "chain", "awaiting")


def make(name: str, magpie: Path) -> None:
    archive = SAMPLES / f"{name}.tar.xz"
    check(not archive.exists(), f"{archive} exists, and a sample is never made again")
    cluster = SampleCluster(magpie).configure({"history.erase_old_within": "366d"})
    door = format_8.listen(cluster)
    devices_door = format_9.listen(cluster)
    home = cluster.home
    one, two, three = cluster.nodes
    with cluster.keeping_home():
        with cluster:
            # The restart gives some Raft groups several terms.
            three.stop()
            three.start()
            cluster.wait_ready()
            format_9.end_revocation(one, home)
            make_queues(cluster)
            format_7.make_rules(one)
            format_8.make_rules(one)
            format_9.make_rules(one)
            format_8.make_part(one, home, door, "filed")
            format_9.make_part(one, home, "filed")
            features.make(one, home)
            # This node must later apply the commands that it misses, which the others have in their checkpoints.
            three.ctl("drain", "--yes")
            three.kill()
            format_8.make_part(one, home, door, "logged")
            format_9.make_part(one, home, "logged")
            format_8.clear_texts(one)
            format_7.make(one, home)
            format_9.withdraw(one, home)
            (home / "id").write_text(publish_once(one))
            _connections = begin_handshakes(cluster)
            format_9.schedule(home, devices_door)
            with format_8.leaving_wills(one, home, door):
                format_7.leave_wills(one)
            one.ctl("backup", home / "magpie.backup")
            one.ctl("backup", home / "chain", "--incremental", "--per-partition")
            check(payloads(one, format_7.WILLS) == ["prompt"], "the backups took so long that the delayed wills are published")
            check(not payloads(one, format_8.WILLS), "the backups took so long that the will of a key is published")
            check(not payloads(one, format_9.CERTIFIED), "the backups took so long that the message of a certificate is published")
            for node in (one, two):
                node.process.terminate()
            for node in (one, two):
                node.process.wait(40)
        check(all(map(features.is_deferred_on_disk, cluster.nodes)), "the deferred erasure is already complete")
        programs.run([magpie, "restore", home / "chain", "--state-only", "--yes", "--data-dir", home / "awaiting"])
        with tarfile.open(archive, "w:xz", preset=9) as tar:
            for part in (*CONTENT, features.FORMAT_5, features.FORMAT_6, format_7.FILE, format_8.FILE, format_9.FILE, format_9.CA, format_9.CRL):
                # The reserve only occupies disk space.
                tar.add(home / part, part, filter=lambda entry: None if entry.name.endswith("reserve") else entry)


def make_queues(cluster: Cluster) -> None:
    one, two, three = cluster.nodes
    one.ctl("user", "add", "ann", stdin="correct horse\n")
    one.ctl("acl", "add", "allow", "all", "#")
    one.ctl("acl", "add", "deny", "subscribe", "secret/#")
    one.ctl("ban", "add", "client:bad", "--reason", "spam")
    mosquitto("sub", one, "-i", "old", "-c", "-q", "2", "-t", "chat/#", "-E")
    mosquitto("sub", two, "-i", "new", "-c", "-V", "5", "-x", "4294967295", "-q", "2", "-t", "chat/#", "-E")
    mosquitto("sub", three, "-i", "worker", "-c", "-q", "1", "-t", "$share/workers/jobs", "-E")
    mosquitto("pub", one, "-q", "1", "-r", "-t", "kept/a", "-m", "retained")
    for number, text in enumerate(CHAT):
        mosquitto("pub", cluster.nodes[number % 3], "-q", str(1 + number % 2), "-t", "chat/room", "-m", text)
    for text in JOBS:
        mosquitto("pub", two, "-q", "1", "-t", "jobs", "-m", text)
    # A user with limits, whose offline phone the backend subscribes.
    one.ctl("user", "limits", "ann", "--publish-rate", "7")
    mosquitto("sub", one, "-i", "phone", "-c", *ANN, "-q", "1", "-t", "none", "-E")
    one.ctl("user", "subscribe", "ann", "calls/ann")
    mosquitto("pub", two, "-q", "1", "-t", "calls/ann", "-m", "ring")
    (cluster.home / "calls").write_text("ring")
    # A group that keeps the order of each topic.
    mosquitto("sub", three, "-i", "scribe", "-c", "-q", "1", "-t", "$share/scribes;magpie-order=topic/log", "-E")
    for text in LOG:
        mosquitto("pub", one, "-q", "1", "-t", "log", "-m", text)


def begin_handshakes(cluster: Cluster) -> list[Client]:
    """Returns the connections, which must stay open."""
    one, two, _ = cluster.nodes
    # Received, and not released: a retry must not be delivered again.
    sender = publish_unreleased(one, is_retry=False)
    # Delivered and not completed.
    receiver = persistent(two, "receiver", False)
    receiver.subscribe("half", qos=2)
    mosquitto("pub", one, "-q", "2", "-t", "half", "-m", "x")
    delivery = receiver.receive(packets.PUBLISH)
    check(delivery.qos == 2, f"{delivery} is not of QoS 2")
    packet_id = delivery.packet_id
    receiver.send(packets.acknowledge(packets.PUBREC, packet_id))
    expect(receiver, packets.PUBREL, packet_id)
    (cluster.home / "packet_id").write_text(f"{packet_id:04x}")
    return [sender, receiver]


if __name__ == "__main__":
    make(sys.argv[1], Path(sys.argv[2]).resolve())
