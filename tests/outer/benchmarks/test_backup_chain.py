"""Measures a chain of encrypted backups in S3. Not part of any run: it needs a release build and an idle machine.

    python tests/outer/backups/scale.py --magpie target/release/magpie [--mib 2048]
"""

import argparse
import json
import os
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

from rig import Operator, call, files_with, history, keep_history, send
from s3 import BUCKET, serving

from kit.mqtt.blocking import Client
from nodes import Node
from recovery.scale import latency, measure, probe
from report import check, say

PAYLOAD_BYTES = 1024
WINDOW = 128
TOPICS = 10_000


def publish(node: Node, count: int) -> None:
    """The payloads are random, so they do not compress."""
    client = Client(node.mqtt, "backend", 4, keep_alive_s=0)
    client.publish_all(((f"chat/{it % TOPICS}", os.urandom(PAYLOAD_BYTES)) for it in range(count)), WINDOW)
    client.close()


def probed(node: Node, work: Callable[[], object]) -> str:
    with ThreadPoolExecutor() as pool:
        probing = pool.submit(probe, node.mqtt, stop := threading.Event())
        try:
            result = work()
        finally:
            stop.set()
        return f"{result or 'no backup'}; PUBACK {latency(probing.result())}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--mib", type=int, default=2048, help="the size of the history")
    parser.add_argument("--settle", type=float, default=75, help="seconds for the log's trim and the merges")
    options = parser.parse_args()
    count, place = (options.mib << 20) // PAYLOAD_BYTES, f"s3://{BUCKET}/scale"
    with serving() as s3, tempfile.TemporaryDirectory(prefix="magpie-backups-") as home:
        # Without the proxy, which would take a core.
        operator = Operator(options.magpie.resolve(), Path(home), s3.environment | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{s3.port}"})
        with operator.cluster(3, PARTITIONS="8") as cluster:
            keep_history(node := cluster.nodes[0])
            os.environ.clear()
            os.environ.update(operator.environment | {"MAGPIE_API_TOKEN": node.token})
            backup = [str(operator.magpie), "ctl", "--http", f"127.0.0.1:{node.http}", "backup", place, "--incremental", "--encrypt-to", operator.recipient]
            send(node, "chat/gone", "ERASED-TEXT")
            publish(node, count)
            time.sleep(options.settle)
            say(probed(cluster.nodes[1], lambda: time.sleep(20)))
            say("full: " + probed(cluster.nodes[1], lambda: measure(backup)))
            for number in range(3):
                publish(node, count // 100)
                send(node, "chat/kept", str(number))
                if number == 1:
                    call(node, "DELETE", "/messages/chat%2Fgone?wait=true")
                say("incremental: " + probed(cluster.nodes[1], lambda: measure(backup)))
        sidecars = [json.loads(s3.file(f"scale/{it}")) for it in s3.names("scale") if it.endswith(".json")]
        del os.environ["MAGPIE_API_TOKEN"]
        say("sizes: " + ", ".join(f"{it['bytes'] / 2**20:.1f} MiB ({it['bytes'] / sidecars[0]['bytes']:.1%})" for it in sidecars))
        restored = operator.cluster(1, PARTITIONS="8")
        say("restore: " + measure([str(operator.magpie), "restore", place, "--identity", str(operator.identity), "--data-dir", str(restored.nodes[0].directory)]))
        found = json.loads(operator.run("inspect", "--json", restored.nodes[0].directory).stdout)["history_messages"]
        check(found == count + 3 * (count // 100 + 1), f"the restored history has {found} messages")
        check(not files_with(restored.nodes[0].directory, "ERASED-TEXT"), "the erased text is restored")
        with restored:
            check(history(restored.nodes[0], "chat/kept") == ["0", "1", "2"], "an increment is missing")


if __name__ == "__main__":
    main()
