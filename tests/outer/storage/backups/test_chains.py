"""Chains of backups: a disaster with erasures between the links, broken links, and the end of a chain."""

import hashlib
import json
import subprocess
from pathlib import Path

import pytest

import packets
from kit.cluster import Node
from kit.mqtt.blocking import Client
from kit.programs import run
from kit.webhook import receiving
from report import wait_until
from storage.backups.s3 import BUCKET
from storage.backups.taking import backup
from storage.inspection import files_with, payloads

pytestmark = pytest.mark.default


def queued(node: Node, client: str) -> list[str]:
    """The payloads that a persistent session receives before a last message."""
    device, texts = Client(node.mqtt, client, 4, clean=False), []
    for topic in ("chat/a", "chat/b"):
        node.api.publish(topic, "last")
    while texts.count("last") < 2:
        message = device.receive(packets.PUBLISH)
        texts.append(message.payload.decode())
        device.send(packets.acknowledge(packets.PUBACK, message.packet_id))
    device.close()
    return sorted(it for it in texts if it != "last")


def test_an_encrypted_chain_with_erasures_is_restored_from_s3_after_all_disks_are_lost(magpie, new_cluster, restored, s3, key, tmp_path):
    place, received = f"s3://{BUCKET}/disaster", []
    with receiving(lambda body: received.append(body.decode()) or 200) as url:
        with new_cluster(3) as cluster:
            node = cluster.nodes[0]
            node.api.keep_history()
            api_key = node.ctl("api-key", "add", "job", "--scope", "backup").stdout.strip()
            node.api.call("POST", "/sinks/archive", {"url": url, "filters": ["chat/#"], "probe": False}, 201)
            node.ctl("sink", "pause", "archive")
            phone = Client(node.mqtt, "phone", 4, clean=False)
            phone.subscribe("chat/#", qos=1)
            phone.close(in_order=True)
            node.api.call("POST", "/memberships", {"add": [{"user": user, "filter": "chat/a"} for user in ("ann", "eve")]})
            single = node.api.publish("chat/a", "ERASED-single")
            node.api.publish("chat/b", "ERASED-of-eve", sender="eve", retain=True)
            node.api.publish("chat/gone", "ERASED-topic")
            links = []
            for number, erasures in enumerate([[f"/messages/chat%2Fa/{single}", "/users/eve/data?messages=true&wait=true"], [], ["/messages/chat%2Fgone"], []]):
                node.api.publish("chat/a", f"kept-{number}")
                links.append(backup(cluster.nodes[number % 3], place, "--encrypt-to", key.recipient, MAGPIE_API_TOKEN=api_key))
                for path in erasures:
                    node.api.call("DELETE", path)
            node.api.publish("chat/a", "too late")
            assert [it["base"] for it in links] == [None, *(it["name"] for it in links[:-1])], f"these form no chain: {links}"
            export = node.ctl("erasure", "export", variables={"MAGPIE_API_TOKEN": api_key}).stdout

        of_eve = [it for it in json.loads(export)["erasures"] if it.get("name_sha256") == hashlib.sha256(b"eve").hexdigest()[:32]]
        assert len(of_eve) == 2 and all(it["completed_ms"] >= it["requested_ms"] for it in of_eve), f"no evidence in {export}"
        kept = [f"kept-{number}" for number in range(4)]
        with restored(place, "--identity", key.identity, "--partitions", "4") as (node, said):
            assert "warning" not in said and not files_with(node.directory, "ERASED"), f"{said} {files_with(node.directory, 'ERASED')}"
            assert [payloads(node, it) for it in ("chat/a", "chat/b", "chat/gone")] == [kept, [], []], f"history: {payloads(node, 'chat/a')}"
            node.ctl("sink", "resume", "archive")
            wait_until("the sink sends its backlog", 30, lambda: all(it in "".join(received) for it in kept))
            assert "ERASED" not in "".join(received) and "too late" not in "".join(received), f"the sink has sent {received}"
            assert (found := queued(node, "phone")) == kept, f"the session has {found}"
            assert of_eve[0]["name_sha256"] in node.ctl("erasure", "export").stdout, "the restored cluster lacks the record"
            first = backup(node, place, "--encrypt-to", key.recipient)
            assert first["base"] is None and "before a restore" in first["notes"], f"the old chain was continued: {first}"

    # The standard tool decrypts a backup, and the sidecar has its checksum.
    full, stored = tmp_path / "full.backup", s3.file(f"disaster/{links[0]['name']}")
    assert json.loads(s3.file(f"disaster/{links[0]['name']}.json"))["sha256"] == hashlib.sha256(stored).hexdigest(), "the checksum differs"
    subprocess.run(["age", "--decrypt", "-i", key.identity, "-o", full], input=stored, check=True)
    assert b"ERASED" in full.read_bytes() and b"ERASED" not in stored, "the full backup is not encrypted, or lacks the texts"
    # As PowerShell would save it.
    (tmp_path / "erasures.json").write_bytes(export.replace("\n", "\r\n").encode("utf-16"))
    for sources in ([place, "--identity", key.identity, "--at", time_of(links[0]["name"])], [full, "--erasures", tmp_path / "erasures.json"]):
        with restored(*sources) as (node, said):
            assert "are applied" in said and not files_with(node.directory, "ERASED"), f"{said} {files_with(node.directory, 'ERASED')}"
            assert payloads(node, "chat/a") == queued(node, "phone") == kept[:1], f"history: {payloads(node, 'chat/a')}"
            members = [it["user"] for it in node.api.get("/memberships?filter=chat%2Fa")["memberships"]]
            assert members == ["ann"], f"the members are {members}"
    (tmp_path / "erasures.json").write_text(export[:-10])
    said = run([magpie, "restore", full, "--erasures", tmp_path / "erasures.json", "--data-dir", tmp_path / "refused"], code=1).stderr
    assert "not the complete output" in said, said


def time_of(name: str) -> str:
    return f"{name[7:11]}-{name[11:13]}-{name[13:18]}:{name[18:20]}:{name[20:23]}"


def test_a_missing_or_damaged_link_is_named_with_the_newest_time_that_can_be_restored(magpie, new_cluster, restored, tmp_path):
    (place := tmp_path / "broken").mkdir()
    with new_cluster(1) as cluster:
        node = cluster.nodes[0]
        node.api.keep_history()
        names = []
        for number in range(4):
            node.api.publish("chat/a", str(number))
            names.append(backup(node, place)["name"])
        assert json.loads(run([magpie, "inspect", "--json", place]).stdout)["files"] == names, "inspect has not read the chain"
        link, intact = place / names[2], (place / names[2]).read_bytes()
        for content in (intact[:-1], intact[:200] + b"?" + intact[201:], (place / names[1]).read_bytes(), None):
            link.write_bytes(content) if content else link.unlink()
            for command in (["inspect", place], ["restore", place / names[3], "--data-dir", tmp_path / "refused"]):
                said = run([magpie, *command], code=1).stderr
                assert str(link) in said and f"--at {time_of(names[1])}" in said, said
        with restored(place, "--at", time_of(names[1])) as (new, _):
            assert payloads(new, "chat/a") == ["0", "1"], f"history: {payloads(new, 'chat/a')}"
        assert "is incomplete" in backup(node, place)["notes"], "a broken chain was continued"


@pytest.mark.long
def test_a_chain_ends_when_it_is_old_or_the_record_does_not_cover_it_and_keep_counts_chains(new_cluster, s3):
    place = f"s3://{BUCKET}/ending/"
    with new_cluster(1, {"cluster.erasure_record_bytes": 0}) as cluster:
        node = cluster.nodes[0]
        node.api.keep_history()
        taken = [backup(node, place, "--keep", "2", *flags) for flags in ([], [], ["--full-every", "0s"], [], ["--no-history"])]
        assert taken[0]["name"] in s3.names("ending"), "a backup without history has replaced one with history"
        taken.append(backup(node, place, "--keep", "2", "--full-every", "0s"))
        assert [it["base"] is None for it in taken] == [True, False, True, False, True, True], f"{taken}"
        assert s3.names("ending") == sorted(it["name"] + suffix for it in taken[2:] for suffix in ("", ".json")), f"left: {s3.names('ending')}"
        node.api.call("DELETE", "/messages/chat%2Fa?wait=true")
        wait_until("the record drops the erasure", 40, lambda: '"topic"' not in node.ctl("erasure", "export").stdout, 1)
        assert "does not reach back" in backup(node, place, "--no-history")["notes"], "a chain with unknown erased messages was continued"
    with new_cluster(1) as cluster:
        notes = backup(cluster.nodes[0], place, "--keep", "1")["notes"]
        assert "--keep does not remove the backups of cluster" in notes and taken[2]["name"] in s3.names("ending"), f"an empty cluster has removed the backups: {notes}"


def test_history_files_that_decay_on_one_node_after_the_other_are_repaired_without_a_reader(new_cluster):
    with new_cluster(3, {"history.verify_every": "1s"}) as cluster:
        node = cluster.nodes[0]
        node.api.keep_history()
        node.api.publish("chat/a", "a rarely read message")
        # A flush writes the history files.
        node.api.call("POST", "/erasures/flush")
        for node in cluster.nodes:
            [file] = map(Path, files_with(node.directory / "history", "a rarely read message"))
            with file.open("r+b") as opened:
                opened.seek(file.read_bytes().index(b"rarely"))
                opened.write(b"X")
            wait_until(f"{node.name} repairs it", 30, lambda node=node: files_with(node.directory / "history", "a rarely read message"))
            assert node.api.metric("magpie_history_damaged_files_total") == 1, "the damage was not counted once"
        assert "found damaged" in json.dumps(node.api.get("/alarms")), "there is no alarm"
        assert payloads(node, "chat/a") == ["a rarely read message"], "the message is lost"
