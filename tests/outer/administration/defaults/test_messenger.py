import json

import pytest

import packets
from kit.api import path
from kit.chats import device
from kit.programs import run
from report import wait_until

pytestmark = pytest.mark.default

CLOSING = {"effect": "allow", "action": "subscribe", "who": "everybody", "pattern": "$chats/#"}
OPTIONS = ["chats", "edit_within_s", "announce_erasures", "only_stored", "user_bytes_per_day"]


def options(node):
    [rule] = node.api.get("/history-rules")["rules"]
    return [rule[it] for it in OPTIONS]


def acl(node):
    return [{name: rule[name] for name in CLOSING} for rule in node.api.get("/acl")["rules"]]


def test_a_member_cannot_edit_without_an_edit_window(node):
    node.api.keep_history("kept")
    mallory = device(node, "mallory", version=5)
    for topic in ("kept", "plain"):
        original = node.api.publish(topic, sender="ann")
        for name in ("magpie-edits", "magpie-deletes"):
            refusal = mallory.publish(topic, b"pay to account 666", packets.user_property(name, original))
            assert refusal.code == 0x87 and "--edit-within" in refusal.reason()
            assert mallory.publish(topic, b"x", packets.user_property(name, "order-17")).code < 0x80
            node.api.call("POST", "/publish", {"topic": topic, "qos": 1, "user_properties": {name: original}}, 409)


def test_a_chat_needs_a_history_rule(node):
    node.api.call("POST", "/acl", CLOSING, 201)
    node.api.keep_history("chat/+")
    node.api.join([("ann", "chat/g/41")])
    node.ctl("settings", "set", "cluster.chats", "true")
    refusal = node.ctl("membership", "add", "ann", "chat/g/42", code=1).stderr
    assert "chat/g/42" in refusal and "history set" in refusal
    node.api.join([("ann", "chat/g/42")], history="none")
    node.api.join([("ann", "chat/42"), ("ann", "news/#")])
    node.api.join([("ann", "chat/g/41")], **{"if": "present"})
    node.ctl("membership", "add", "ann", "chat/g/42", "--if", "present", "--history", "all", code=1)
    assert "no history rule" in node.ctl_json("explain", "history", "ann", "chat/g/41")["why"]


def test_one_flag_makes_safe_chats(node):
    stranger = device(node, "eve", version=5)
    stranger.subscribe("chat/+")
    command = ["history", "set", "chat/+", "--for", "90d"]
    assert "--yes" in node.ctl(*command, "--chats", code=1).stderr
    assert acl(node) == [] and node.api.get("/history-rules")["rules"] == []
    node.ctl(*command, "--chats", "--yes")
    assert acl(node) == [CLOSING] and options(node) == [True, 48 * 3600, True, True, 4 << 20]
    assert stranger.receive(packets.DISCONNECT).code == 0x87
    node.api.join([("ann", "chat/1")])
    assert [it["topic"] for it in node.api.chats("ann")["chats"]] == ["chat/1"]

    node.ctl(*command, "--chats", "--only-stored=false", "--edit-within", "0", "--user-bytes-per-day", "0", "--announce-erasures=false")
    assert options(node) == [True, 0, False, False, 0]
    exported = node.directory.parent / "exported.toml"
    exported.write_text(node.ctl("export").stdout)
    assert node.ctl_json("apply", exported, "--prune")["differences"] == []

    assert "--yes" in node.ctl("history", "remove", "chat/+", code=1).stderr
    assert "--yes" in node.ctl(*command, "--chats=false", code=1).stderr
    exported.write_text('[history."chat/+"]\nfor = "90d"\n')
    assert "--yes" in node.ctl("apply", exported, code=1).stderr
    assert "chats stay on" in node.ctl("settings", "set", "cluster.chats", "false").stderr
    node.ctl(*command, "--chats=false", "--yes")
    assert "--chats" in node.api.call("GET", path("users", "ann", "chats"), status=409)["error"]


def test_a_file_declares_chats(node):
    file = node.directory.parent / "chats.toml"
    file.write_text('[history."chat/+"]\nfor = "365d"\nchats = true\nbytes = "2GiB"\n')
    node.ctl("apply", file)
    first = options(node)
    assert acl(node) == [CLOSING] and first == [True, 48 * 3600, True, True, (2 << 30) // 4 // 366 >> 10 << 10]
    file.write_text("acl = []\n" + file.read_text().replace("2GiB", "4GiB"))
    node.ctl("apply", file, "--prune")
    assert acl(node) == [CLOSING] and options(node) == first


def test_an_import_carries_the_flag(cluster):
    lines = cluster.home / "dump.jsonl"
    lines.write_text(json.dumps({"type": "rule", "filter": "chat/+", "for_s": 86_400, "chats": True, "only_stored": False}))
    run([cluster.magpie, "import", lines, "--to", cluster.home / "imported", "--partitions", "1"])
    with cluster.restored(cluster.home / "imported"):
        [node] = cluster.nodes
        assert acl(node) == [CLOSING] and options(node) == [True, 48 * 3600, True, False, 4 << 20]


def test_a_feature_that_is_off_names_its_remedy(node):
    ann = device(node, "ann", version=5)
    for topic, remedy in [("$chats/", "--chats"), ("$timeline/", "--chats"), ("$history/a", "history set")]:
        ann.send(packets.publish(topic, b"{}"))
        assert remedy in json.loads(ann.receive(packets.PUBLISH, 10).payload)["error"]
    refusal = ann.publish("$delayed/60/a", b"x")
    assert refusal.code == 0x87 and "cluster.delayed" in refusal.reason()

    node.api.call("POST", "/sinks/push", {"filters": ["$events/push/+"], "url": "http://127.0.0.1:1/", "probe": False}, 201)
    assert ("sink_without_source", None) in node.alarms()
    node.api.call("POST", "/settings", {"set": {"cluster.push_filters": ["chat/+"]}})
    wait_until("the alarm ends", 30, lambda: ("sink_without_source", None) not in node.alarms())


def test_a_stored_subscription_to_a_reserved_prefix_can_be_removed(node):
    filters = ["$from/all/a", "$history/#", "$chats/#"]
    ann = device(node, "ann", version=5, claims={"subscriptions": filters})
    ann.send(packets.unsubscribe(filters))
    assert ann.receive(packets.UNSUBACK).payload == bytes(3)


def test_the_audit_log_repeats_the_changes_that_a_restore_undoes(cluster, node):
    node.api.call("POST", "/acl", CLOSING, 201)
    node.api.join([("ann", "a"), ("ben", "a")], qos=2, data="a role")
    node.ctl("backup", backup := cluster.home / "backup")
    assert json.loads(run([cluster.magpie, "inspect", "--json", backup]).stdout)["memberships"] == 2
    node.ctl("user", "erase", "ben", "--yes")
    node.ctl("membership", "close", "a", "--yes")

    def requests():
        entries = map(json.loads, (cluster.home / "audit.log").read_text().split("\n")[:-1])
        return [it["details"] for it in entries if it.get("action") == "membership.request"]

    wait_until("the audit log has the requests", 10, lambda: len(requests()) == 3)
    joined = [{"user": it, "filter": "a", "publish": True, "qos": 2, "history": "joined", "receipts": False} for it in ("ann", "ben")]
    assert requests() == [{"add": joined, "remove": []}, {"add": [], "remove": [{"user": "ben", "filter": "a"}]}, {"close": "a"}]
    assert [node.api.call("POST", "/memberships", it)["changed"] for it in requests()[:2]] == [2, 1]
