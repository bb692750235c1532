"""After a restore, the other nodes vote before they have copied the history. Every node must say so."""

import base64
import contextlib
import json
import os
import time
from pathlib import Path

import pytest

from kit.cluster import CALM, READY_WITHIN_S, Cluster, variables
from kit.programs import output, running
from report import wait_until
from storage.inspection import wait_replicated

pytestmark = pytest.mark.default


def import_history(magpie: Path, tmp_path: Path, *flags: object) -> Path:
    """Returns a backup with 12 MB of history."""
    lines = [{"type": "rule", "filter": "chat/+", "for_s": 3600}]
    lines += [{"type": "message", "topic": f"chat/{number}", "time_ms": int(time.time() * 1000), "payload_base64": text} for number, text in enumerate(incompressible())]
    (tmp_path / "chats.jsonl").write_text("\n".join(map(json.dumps, lines)))
    output([magpie, "import", tmp_path / "chats.jsonl", "--to", tmp_path / "imported", *flags])
    return tmp_path / "imported"


@pytest.mark.parametrize("is_state_only", [False, True])
def test_every_node_shows_missing_copies_and_only_their_source_may_not_stop(magpie, tmp_path, long, is_state_only):
    imported = import_history(magpie, tmp_path, "--partitions", 1)
    cluster = Cluster(magpie, 3, CALM, {"partitions": 1})
    first, *others = cluster.nodes
    for node in others:
        node.environment |= variables({"history.copy_rate": "64KiB"})

    def stoppable():
        return [node.api.request("GET", "/stoppablez").status == 200 for node in cluster.nodes]

    def short():
        return [node.status()["under_replicated_partitions"] for node in cluster.nodes]

    with cluster.restored(imported, *["--state-only"] * is_state_only), contextlib.ExitStack() as background:
        wait_replicated(cluster.nodes, 1)
        if is_state_only:
            wait_until("history that no node has is no replica's fault", 60, lambda: short() == [[]] * 3 and all(stoppable()))
            assert "0" in first.leads()
            command = [magpie, "ctl", "restore-history", imported, "--nodes", 3]
            background.enter_context(running(command, cluster.home / "fill.log", env=os.environ | first.ctl_variables))
        wait_until("only the first node may not stop", 60, lambda: stoppable() == [False, True, True])
        assert "still copying" in first.api.request("GET", "/stoppablez").text
        copying = {node.name: [0] for node in others}
        wait_until("every node names the others", 60, lambda: all(node.status()["missing_history"] == copying for node in cluster.nodes))
        assert short() == [[0]] * 3
        assert others[0].ctl("status").stdout.rstrip().endswith("copying")
        assert f"copied to {', '.join(copying)}." in first.ctl("alarms", code=None).stdout
        if is_state_only and not long:
            return
        for node, expected in zip(others, ([[0]] * 3, [[]] * 3), strict=True):
            node.stop()
            node.environment |= variables({"history.copy_rate": "64MiB"})
            node.start()
            wait_until(f"{node.name} has its history", READY_WITHIN_S, lambda node=node: node.is_synced() and node.api.metric("magpie_history_bytes") > 11 << 20)
            wait_until(f"the status after the copy to {node.name}", 60, lambda expected=expected: short() == expected)
            wait_until("only the nodes without a needed copy may stop", 60, lambda expected=expected: stoppable() == [not expected[0]] * 2 + [True])


def test_a_replica_that_moves_leaves_no_partition_short(magpie, tmp_path):
    cluster = Cluster(magpie, 2, CALM, {"partitions": 2, "replication_factor": 1, "history.copy_rate": "64KiB"})
    first, second = cluster.nodes
    with cluster.restored(import_history(magpie, tmp_path, "--partitions", 2, "--replication-factor", 1)):
        def is_copying(node):
            return list(node.status()["missing_history"]) == [second.name]

        wait_until("the second node votes", 60, lambda: any(it["group"] != "control" and len(it["voters"]) == 2 for it in second.status()["groups"]))
        wait_until("both nodes show the copy", 60, lambda: is_copying(first) and is_copying(second))
        assert [node.status()["under_replicated_partitions"] for node in cluster.nodes] == [[], []]
        assert "fewer replicas" not in first.ctl("alarms", code=None).stdout


def incompressible() -> list[str]:
    return [base64.b64encode(os.urandom(100_000)).decode() for _ in range(120)]
