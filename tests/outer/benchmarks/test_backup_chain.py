"""Measures a chain of encrypted backups in S3."""

import json
import os
import time

import pytest

from benchmarks.probing import measure, probed
from kit import programs
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from storage.backups.s3 import BUCKET, serving
from storage.backups.taking import new_key
from storage.inspection import files_with, payloads

pytestmark = pytest.mark.timeout(0)

PAYLOAD_BYTES = 1024
WINDOW = 128
TOPICS = 10_000


def publish(node: Node, count: int) -> None:
    """The payloads are random, so they do not compress."""
    client = Client(node.mqtt, "backend", 4, keep_alive_s=0)
    client.publish_all(((f"chat/{it % TOPICS}", os.urandom(PAYLOAD_BYTES)) for it in range(count)), WINDOW)
    client.close()


def test_backup_chain(magpie, parameter, tmp_path):
    """`mib` is the size of the history, and `settle_s` the time for the log's trim and the merges."""
    count = (parameter("mib", 2048) << 20) // PAYLOAD_BYTES
    place = f"s3://{BUCKET}/scale"
    key = new_key(tmp_path / "key")
    # The proxy would take a core.
    with serving(has_proxy=False) as s3:
        with Cluster(magpie) as cluster:
            node = cluster.nodes[0]
            node.api.keep_history()
            backup = [magpie, "ctl", "backup", place, "--incremental", "--encrypt-to", key.recipient]
            node.api.publish("chat/gone", "ERASED-TEXT")
            publish(node, count)
            time.sleep(parameter("settle_s", 75.0))
            print(probed(cluster.nodes[1], lambda: time.sleep(20)))
            print("full: " + probed(cluster.nodes[1], lambda: measure(backup, node.ctl_variables)))
            for number in range(3):
                publish(node, count // 100)
                node.api.publish("chat/kept", str(number))
                if number == 1:
                    node.api.call("DELETE", "/messages/chat%2Fgone?wait=true")
                print("incremental: " + probed(cluster.nodes[1], lambda: measure(backup, node.ctl_variables)))
        sidecars = [json.loads(s3.file(f"scale/{it}")) for it in s3.names("scale") if it.endswith(".json")]
        print("sizes: " + ", ".join(f"{it['bytes'] / 2**20:.1f} MiB ({it['bytes'] / sidecars[0]['bytes']:.1%})" for it in sidecars))
        restored = Cluster(magpie, 1)
        print("restore: " + measure([magpie, "restore", place, "--identity", key.identity, "--data-dir", restored.nodes[0].directory]))
        found = json.loads(programs.output([magpie, "inspect", "--json", restored.nodes[0].directory], 600))["history_messages"]
        assert found == count + 3 * (count // 100 + 1), f"the restored history has {found} messages"
        assert not files_with(restored.nodes[0].directory, "ERASED-TEXT"), "the erased text is restored"
        with restored:
            assert payloads(restored.nodes[0], "chat/kept") == ["0", "1", "2"], "an increment is missing"
