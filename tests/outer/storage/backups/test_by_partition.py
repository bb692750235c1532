"""Backups by partition, and history that is filled in behind a restored state."""

import json
import shutil
import time
from pathlib import Path

import pytest

from kit.programs import run
from report import wait_until
from storage.backups.outgrowing import SETTINGS, TOPICS, alarms, numbers_in, outgrown, publish
from storage.backups.taking import backup
from storage.inspection import files_with, payloads

pytestmark = [pytest.mark.default, pytest.mark.long]


def test_six_nodes_are_restored_to_twice_the_partitions_each_with_its_share_while_one_is_killed(magpie, key):
    outgrown(magpie, key, mib=96)


def test_a_missing_and_a_damaged_part_lose_nothing_else(magpie, new_cluster, restored, tmp_path):
    (place := tmp_path / "parts").mkdir()
    with new_cluster(1, {"partitions": 4}) as cluster:
        node = cluster.nodes[0]
        node.api.keep_history()
        publish(node, range(TOPICS))
        earlier = node.ctl_json("backup", place, "--per-partition")["file"]
        name = node.ctl_json("backup", place, "--per-partition")["file"]
    Path(f"{earlier}.json").rename(sidecar := tmp_path / "sidecar")
    whole = (cut := Path(f"{earlier}.part3")).read_bytes()
    cut.write_bytes(whole[:100])
    assert "incomplete" in run([magpie, "backups", "list", place]).stdout, "without its sidecar, a backup with a truncated part counts as complete"
    cut.write_bytes(whole)
    assert "incomplete" not in run([magpie, "backups", "list", place]).stdout, "without its sidecar, a whole backup counts as incomplete"
    sidecar.rename(f"{earlier}.json")
    missing, damaged = Path(f"{name}.part1"), Path(f"{name}.part2")
    missing.unlink()
    damaged.write_bytes(damaged.read_bytes()[:-9000])
    assert missing.name in run([magpie, "inspect", place], code=1).stderr, "inspect does not name the missing part"
    assert "incomplete" in run([magpie, "backups", "list", place]).stdout, "the backup counts as complete"

    def readable(node) -> int:
        return sum(node.api.attempt("GET", f"/messages/chat%2F{it}?from=0").status == 200 for it in range(TOPICS))

    with restored(place, "--state-only") as (node, _):
        said = node.ctl("restore-history", place, code=1).stderr
        assert missing.name in said and damaged.name in said and "missing in partitions 1, 2;" in said, said
        assert TOPICS // 3 < readable(node) < TOPICS * 2 // 3, "the other partitions are not restored"
        node.ctl("restore-history", earlier)
        assert all(numbers_in(node, f"chat/{it}") == [it] for it in range(TOPICS)), "the earlier backup does not make up for them"
    with restored(place, "--state-only", "--resume-sessions") as (node, _):
        node.ctl("restore-history", "--give-up", "--yes")
        assert node.api.get("/messages/chat%2F1")["gap"], "the history is given up in silence"


def test_a_backup_without_history_works_while_history_is_awaited(new_cluster, restored, tmp_path):
    (place := tmp_path / "first").mkdir()
    with new_cluster(1) as cluster:
        node = cluster.nodes[0]
        node.api.keep_history()
        node.ctl("sink", "add", "archive", "--filter", "chat/#", "--url", f"http://127.0.0.1:{node.http}/nowhere", "--no-probe")
        node.ctl("sink", "pause", "archive")
        publish(node, range(10))
        first = node.ctl_json("backup", place, "--per-partition")["cluster_id"]
    with restored(place, "--state-only") as (node, _):
        node.ctl("backup", second := tmp_path / "second.backup", "--no-history")
    with restored(second) as (node, said):
        assert f"--cluster {first}" in said, "the awaited history is forgotten in silence"
        assert node.ctl_json("restore-history", place)["messages"] == 10, "the backlog is not restored"


@pytest.mark.timeout(1500)
def test_a_hundred_deletes_a_second_keep_backups_incremental(magpie, new_cluster, restored, tmp_path):
    """An hour takes ten seconds here, and the record has its default size divided by 360."""
    (place := tmp_path / "deletes").mkdir()
    with new_cluster(3, {"cluster.erase_within": "10s", "cluster.erasure_record_bytes": "182KiB", "cluster.log_retain": "1s"}) as cluster:
        node = cluster.nodes[0]
        node.api.keep_history()
        doomed = [(f"chat%2F{it % 50}", node.api.publish(f"chat/{it % 50}", "ERASED")) for it in range(11_500)]
        node.api.publish("chat/0", "kept")

        def delete_for_an_hour() -> None:
            began = time.monotonic()
            for number in range(1000):
                node.api.call("DELETE", "/messages/{}/{}".format(*doomed.pop()))
                time.sleep(max(0, began + number / 100 - time.monotonic()))
            print(f"1000 deletes took {time.monotonic() - began:.1f} s")

        def recorded() -> int:
            return len(json.loads(node.ctl("erasure", "export").stdout)["erasures"])

        backup(node, place)
        for _ in range(5):
            delete_for_an_hour()
            assert "nearly fill" not in alarms(node), "the alarm is needless"
            assert backup(node, place)["base"], "an incremental backup has become a full one"
        assert recorded() < 4500, "the record still has nearly all deletes, so this shows nothing"
        while "nearly fill" not in alarms(node):
            for _ in range(50):
                node.api.call("DELETE", "/messages/{}/{}".format(*doomed.pop()))
        assert backup(node, place)["base"], "the alarm came after the overflow"
        shutil.copytree(place, earlier := tmp_path / "before-overflow")
        kept = len(doomed) + 1
        for _ in range(3):
            delete_for_an_hour()
        node.ctl("erasure", "flush")
        wait_until("the record overflows", 30, lambda: recorded() < 3000)
        assert "nearly fill" in alarms(node), "the alarm ends with the overflow"
        newest = max(place.glob("*.backup"))
        assert not backup(node, place)["base"], "a backup continues a chain whose erasures are not recorded"
    said = run([magpie, "restore", newest, "--data-dir", tmp_path / "overflowed", "--yes"]).stderr
    assert "may come back" in said, "erased messages come back in silence"
    for flags in ((), ("--state-only",)):
        with restored(earlier, *flags) as (node, _):
            node.ctl("restore-history", earlier)
            pages = [node.api.get(f"/messages/chat%2F{it}?limit=1000")["messages"] for it in range(50)]
            assert sum(map(len, pages)) == kept, f"{sum(map(len, pages))} messages are restored, not {kept}"


def test_old_history_has_its_own_deadline(new_cluster):
    with new_cluster(3, {"cluster.erase_within": "6s", "history.erase_old_within": "300d"} | SETTINGS) as cluster:
        node = cluster.nodes[0]
        node.api.keep_history()
        node.api.publish("chat/a", "OLD-of-eve", sender="eve")
        single = node.api.publish("chat/b", "OLD-single")
        wait_until("the messages are in files", 60, lambda: all(files_with(it.directory / "history", "OLD-of-eve") for it in cluster.nodes))
        time.sleep(7)
        node.api.publish("chat/a", "NEW-of-eve", sender="eve")
        node.api.call("DELETE", "/users/eve/data?messages=true")
        wait_until("only old history is left", 60, lambda: all(it["only_old_history"] for it in node.api.get("/erasures")["partitions"]))
        assert payloads(node, "chat/a") == [] and not node.api.get("/erasures")["overdue"], "the messages are visible, or overdue"
        assert all(files_with(it.directory, "OLD-of-eve") and not files_with(it.directory, "NEW-of-eve") for it in cluster.nodes), "the wrong files are rewritten"
        cluster.nodes[1].kill()
        cluster.nodes[1].start()
        cluster.wait_ready()
        node.api.call("DELETE", f"/messages/chat%2Fb/{single}")
        wait_until("a delete does not wait", 60, lambda: not any(files_with(it.directory, "OLD-single") for it in cluster.nodes))
        assert payloads(cluster.nodes[1], "chat/a") == [], "a restart shows the messages"
        node.ctl("erasure", "flush")
        assert not any(files_with(it.directory, "OLD-") for it in cluster.nodes), "a flush leaves old history"
