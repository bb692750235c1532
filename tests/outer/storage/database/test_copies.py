"""After a restore, the other nodes vote before they have copied the history. Every node must say so."""

import base64
import json
import os
import time

import pytest

from kit.cluster import CALM, READY_WITHIN_S, Cluster, variables
from kit.programs import output
from report import wait_until
from storage.inspection import wait_replicated

pytestmark = pytest.mark.default


def test_every_node_shows_missing_copies_and_only_their_source_may_not_stop(magpie, tmp_path):
    lines = [{"type": "rule", "filter": "chat/+", "for_s": 3600}]
    lines += [{"type": "message", "topic": "chat/1", "time_ms": int(time.time() * 1000), "payload_base64": text} for text in incompressible()]
    (tmp_path / "chats.jsonl").write_text("\n".join(map(json.dumps, lines)))
    output([magpie, "import", tmp_path / "chats.jsonl", "--to", tmp_path / "imported", "--partitions", 1])
    cluster = Cluster(magpie, 3, CALM, {"partitions": 1})
    first, *others = cluster.nodes
    for node in others:
        node.environment |= variables({"history.copy_rate": "64KiB"})

    def stoppable():
        return [node.api.request("GET", "/stoppablez").status == 200 for node in cluster.nodes]

    def short():
        return [node.status()["under_replicated_partitions"] for node in cluster.nodes]

    with cluster.restored(tmp_path / "imported"):
        wait_replicated(cluster.nodes, 1)
        wait_until("only the first node may not stop", 60, lambda: stoppable() == [False, True, True])
        assert "still copying" in first.api.request("GET", "/stoppablez").text
        assert short() == [[0]] * 3
        for node, expected in zip(others, ([[0]] * 3, [[]] * 3), strict=True):
            node.stop()
            node.environment |= variables({"history.copy_rate": "64MiB"})
            node.start()
            wait_until(f"{node.name} has its history", READY_WITHIN_S, lambda node=node: node.is_synced() and node.api.metric("magpie_history_bytes") > 11 << 20)
            wait_until(f"the status after the copy to {node.name}", 60, lambda expected=expected: short() == expected)
            wait_until("only the nodes without a needed copy may stop", 60, lambda expected=expected: stoppable() == [not expected[0]] * 2 + [True])


def incompressible() -> list[str]:
    return [base64.b64encode(os.urandom(100_000)).decode() for _ in range(120)]
