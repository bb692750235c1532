"""Chains of backups: a disaster with erasures between the links, broken links, and the end of a chain."""

import hashlib
import json
import subprocess
from pathlib import Path

from rig import Operator, call, files_with, history, keep_history, metric, send
from s3 import BUCKET, S3

import packets
from kit.mqtt.blocking import Client
from kit.webhook import receiving
from nodes import Node
from report import check, wait_until


def queued(node: Node, client: str) -> list[str]:
    """The payloads that a persistent session receives before a last message."""
    device, payloads = Client(node.mqtt, client, 4, clean=False), []
    for topic in ("chat/a", "chat/b"):
        send(node, topic, "last")
    while payloads.count("last") < 2:
        message = device.receive(packets.PUBLISH)
        payloads.append(message.payload.decode())
        device.send(packets.acknowledge(packets.PUBACK, message.packet_id))
    device.close()
    return sorted(it for it in payloads if it != "last")


def disaster(operator: Operator, s3: S3) -> None:
    place, received = f"s3://{BUCKET}/disaster", []
    with receiving(lambda body: received.append(body.decode()) or 200) as url:
        with operator.cluster(3) as cluster:
            node = cluster.nodes[0]
            keep_history(node)
            key = operator.ctl(node, "api-key", "add", "job", "--scope", "backup").stdout.strip()
            call(node, "POST", "/sinks/archive", {"url": url, "filters": ["chat/#"], "probe": False}, 201)
            operator.ctl(node, "sink", "pause", "archive")
            phone = Client(node.mqtt, "phone", 4, clean=False)
            phone.subscribe("chat/#", qos=1)
            phone.close(in_order=True)
            call(node, "POST", "/memberships", {"add": [{"user": user, "filter": "chat/a"} for user in ("ann", "eve")]})
            single = send(node, "chat/a", "ERASED-single")
            send(node, "chat/b", "ERASED-of-eve", sender="eve", retain=True)
            send(node, "chat/gone", "ERASED-topic")
            links = []
            for number, erasures in enumerate([[f"/messages/chat%2Fa/{single}", "/users/eve/data?messages=true&wait=true"], [], ["/messages/chat%2Fgone"], []]):
                send(node, "chat/a", f"kept-{number}")
                links.append(operator.backup(cluster.nodes[number % 3], place, "--encrypt-to", operator.recipient, MAGPIE_API_TOKEN=key))
                for path in erasures:
                    call(node, "DELETE", path)
            send(node, "chat/a", "too late")
            check([it["base"] for it in links] == [None, *(it["name"] for it in links[:-1])], f"these form no chain: {links}")
            export = operator.ctl(node, "erasure", "export", MAGPIE_API_TOKEN=key).stdout

        of_eve = [it for it in json.loads(export)["erasures"] if it.get("name_sha256") == hashlib.sha256(b"eve").hexdigest()[:32]]
        check(len(of_eve) == 2 and all(it["completed_ms"] >= it["requested_ms"] for it in of_eve), f"no evidence in {export}")
        kept = [f"kept-{number}" for number in range(4)]
        with operator.restored(place, "--identity", operator.identity, "--partitions", "4") as (node, said):
            check("warning" not in said and not files_with(node.directory, "ERASED"), f"{said} {files_with(node.directory, 'ERASED')}")
            check([history(node, it) for it in ("chat/a", "chat/b", "chat/gone")] == [kept, [], []], f"history: {history(node, 'chat/a')}")
            operator.ctl(node, "sink", "resume", "archive")
            wait_until("the sink sends its backlog", 30, lambda: all(it in "".join(received) for it in kept))
            check("ERASED" not in "".join(received) and "too late" not in "".join(received), f"the sink has sent {received}")
            check((found := queued(node, "phone")) == kept, f"the session has {found}")
            check(of_eve[0]["name_sha256"] in operator.ctl(node, "erasure", "export").stdout, "the restored cluster lacks the record")
            first = operator.backup(node, place, "--encrypt-to", operator.recipient)
            check(first["base"] is None and "before a restore" in first["notes"], f"the old chain was continued: {first}")

    # The standard tool decrypts a backup, and the sidecar has its checksum.
    full, stored = operator.home / "full.backup", s3.file(f"disaster/{links[0]['name']}")
    check(json.loads(s3.file(f"disaster/{links[0]['name']}.json"))["sha256"] == hashlib.sha256(stored).hexdigest(), "the checksum differs")
    subprocess.run(["age", "--decrypt", "-i", operator.identity, "-o", full], input=stored, check=True)
    check(b"ERASED" in full.read_bytes() and b"ERASED" not in stored, "the full backup is not encrypted, or lacks the texts")
    # As PowerShell would save it.
    (operator.home / "erasures.json").write_bytes(export.replace("\n", "\r\n").encode("utf-16"))
    for sources in ([place, "--identity", operator.identity, "--at", time_of(links[0]["name"])], [full, "--erasures", operator.home / "erasures.json"]):
        with operator.restored(*sources) as (node, said):
            check("are applied" in said and not files_with(node.directory, "ERASED"), f"{said} {files_with(node.directory, 'ERASED')}")
            check(history(node, "chat/a") == queued(node, "phone") == kept[:1], f"history: {history(node, 'chat/a')}")
            members = [it["user"] for it in call(node, "GET", "/memberships?filter=chat%2Fa")["memberships"]]
            check(members == ["ann"], f"the members are {members}")
    (operator.home / "erasures.json").write_text(export[:-10])
    said = operator.run("restore", full, "--erasures", operator.home / "erasures.json", "--data-dir", operator.home / "refused", code=1).stderr
    check("not the complete output" in said, said)


def time_of(name: str) -> str:
    return f"{name[7:11]}-{name[11:13]}-{name[13:18]}:{name[18:20]}:{name[20:23]}"


def broken_links(operator: Operator, _: S3) -> None:
    (place := operator.home / "broken").mkdir()
    with operator.cluster(1) as cluster:
        keep_history(node := cluster.nodes[0])
        names = []
        for number in range(4):
            send(node, "chat/a", str(number))
            names.append(operator.backup(node, place)["name"])
        check(json.loads(operator.run("inspect", "--json", place).stdout)["files"] == names, "inspect has not read the chain")
        link, intact = place / names[2], (place / names[2]).read_bytes()
        for content in (intact[:-1], intact[:200] + b"?" + intact[201:], (place / names[1]).read_bytes(), None):
            link.write_bytes(content) if content else link.unlink()
            for command in (["inspect", place], ["restore", place / names[3], "--data-dir", operator.home / "refused"]):
                said = operator.run(*command, code=1).stderr
                check(str(link) in said and f"--at {time_of(names[1])}" in said, said)
        with operator.restored(place, "--at", time_of(names[1])) as (restored, _):
            check(history(restored, "chat/a") == ["0", "1"], f"history: {history(restored, 'chat/a')}")
        check("is incomplete" in operator.backup(node, place)["notes"], "a broken chain was continued")


def chains_end(operator: Operator, s3: S3) -> None:
    place = f"s3://{BUCKET}/ending/"
    with operator.cluster(1, CLUSTER__ERASURE_RECORD_BYTES="0") as cluster:
        keep_history(node := cluster.nodes[0])
        taken = [operator.backup(node, place, "--keep", "2", *flags) for flags in ([], [], ["--full-every", "0s"], [], ["--no-history"])]
        check(taken[0]["name"] in s3.names("ending"), "a backup without history has replaced one with history")
        taken.append(operator.backup(node, place, "--keep", "2", "--full-every", "0s"))
        check([it["base"] is None for it in taken] == [True, False, True, False, True, True], f"{taken}")
        check(s3.names("ending") == sorted(it["name"] + suffix for it in taken[2:] for suffix in ("", ".json")), f"left: {s3.names('ending')}")
        call(node, "DELETE", "/messages/chat%2Fa?wait=true")
        wait_until("the record drops the erasure", 40, lambda: '"topic"' not in operator.ctl(node, "erasure", "export").stdout, 1)
        check("does not reach back" in operator.backup(node, place, "--no-history")["notes"], "a chain with unknown erased messages was continued")
    with operator.cluster(1) as cluster:
        notes = operator.backup(cluster.nodes[0], place, "--keep", "1")["notes"]
        check("--keep does not remove the backups of cluster" in notes and taken[2]["name"] in s3.names("ending"), f"an empty cluster has removed the backups: {notes}")


def decayed_files(operator: Operator, _: S3) -> None:
    with operator.cluster(3, HISTORY__VERIFY_EVERY="1s") as cluster:
        keep_history(node := cluster.nodes[0])
        send(node, "chat/a", "a rarely read message")
        # A flush writes the history files.
        call(node, "POST", "/erasures/flush")
        for node in cluster.nodes:
            [file] = map(Path, files_with(node.directory / "history", "a rarely read message"))
            with file.open("r+b") as opened:
                opened.seek(file.read_bytes().index(b"rarely"))
                opened.write(b"X")
            wait_until(f"{node.name} repairs it", 30, lambda node=node: files_with(node.directory / "history", "a rarely read message"))
            check(metric(node, "magpie_history_damaged_files_total") == 1, "the damage was not counted once")
        check("found damaged" in json.dumps(call(node, "GET", "/alarms")), "there is no alarm")
        check(history(node, "chat/a") == ["a rarely read message"], "the message is lost")


CASES = {
    "an encrypted chain with erasures is restored from S3 after all disks are lost": disaster,
    "a missing or damaged link is named, with the newest time that can be restored": broken_links,
    "a chain ends when it is old or the record does not cover it, and --keep counts chains": chains_end,
    "history files that decay on one node after the other are repaired without a reader": decayed_files,
}
