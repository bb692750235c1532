"""Revoked tokens, restricted history rules and exempt users, from the operator's commands to the clients. The simulation covers faults and races."""

import dataclasses
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

import packets
from kit import logins, programs
from kit.api import Json, path
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.default

PASSWORD = "correct horse"
NOT_AUTHORIZED = 0x87
QUOTA_EXCEEDED = 0x97


@pytest.fixture(scope="module")
def node(magpie: Path) -> Iterator[Node]:
    with Cluster(magpie, 1, CALM, {"partitions": 1, "cluster.delayed": True}).with_chats() as cluster:
        yield cluster.nodes[0]


def connect(node: Node, client_id: str, claims: Json, **options: Any) -> closing[Client]:
    return closing(Client(node.mqtt, client_id, username="token", password=logins.token(claims), **options))


def issue(user: str) -> Json:
    return {"sub": user, "iat": int(time.time())}


def payloads(node: Node, topic: str) -> list[str]:
    return [it["payload"] for it in node.api.messages(topic)["messages"]]


def restrictions(node: Node, topic_filter: str) -> tuple[bool, list[int]]:
    [rule] = [it for it in node.api.get("/history-rules")["rules"] if it["filter"] == topic_filter]
    return rule["only_stored"], rule["expiry_intervals_s"]


def test_a_backend_key_revokes_tokens_and_spares_passwords(magpie: Path, node: Node, tmp_path: Path) -> None:
    backend = dataclasses.replace(node.api, token=node.ctl_json("api-key", "add", "app", "--scope", "backend")["key"])
    node.api.call("POST", "/users/ann", {"password": PASSWORD}, 201)
    old = issue("ann")
    with connect(node, "phone", old) as phone, closing(Client(node.mqtt, "desktop", username="ann", password=PASSWORD)) as desktop:
        revoked = backend.call("DELETE", "/users/ann/tokens?for_s=600")
        assert revoked["closed"] == 1 and revoked["until_ms"] == (revoked["valid_from_s"] + 600) * 1000
        assert phone.receive(packets.DISCONNECT).code == NOT_AUTHORIZED
        assert desktop.publish("news", b"still here").code == 0
    with connect(node, "phone", issue("ann")), pytest.raises(packets.Closed, match="CONNACK 0x4"):
        connect(node, "old", old, version=4)
    for for_s in ("0", "-1", str(2**63)):
        assert backend.call("DELETE", f"/users/ann/tokens?for_s={for_s}", status=400)["field"] == "for_s"
    wait_until("the revocation is counted", 30, lambda: node.api.metric("magpie_token_revocations") == 1)

    node.ctl("backup", tmp_path / "backup")
    copy = Cluster(magpie, 1, CALM, {"partitions": 1}).with_chats()
    with copy.restored(tmp_path / "backup"), pytest.raises(packets.Closed, match="CONNACK 0x86"):
        connect(copy.nodes[0], "old", old)


def test_neither_an_impossible_iat_nor_a_long_name_escapes_a_revocation(node: Node) -> None:
    now_s = int(time.time())
    refused = [{"iat": now_s * 1000}, {"iat": now_s + 3600, "exp": now_s + 7200}, {"iat": now_s + 55, "exp": now_s + 54}]
    user, namesake = ("x" * 1024 + end for end in "ab")
    ahead = {"sub": user, "iat": now_s + 50}
    with ExitStack() as stack:
        clients = [stack.enter_context(connect(node, f"iat{at}", {"sub": user, **it})) for at, it in enumerate(refused)]
        spared = [stack.enter_context(connect(node, f"spared{at}", it)) for at, it in enumerate((ahead, issue(namesake)))]
        assert "query" in node.api.call("DELETE", f"/users/{user}/tokens", {"for_s": 60}, 400)["error"]
        assert node.api.call("DELETE", f"/users/{user}/tokens?for_s=60")["closed"] == len(refused)
        assert all(it.receive(packets.DISCONNECT).code == NOT_AUTHORIZED for it in clients)
        assert all(it.publish("news", b"still here").code == 0 for it in spared)
    for claims in refused:
        with pytest.raises(packets.Closed, match="CONNACK 0x86"):
            connect(node, "again", {"sub": user, **claims})
    # The log keeps its order, so a repeated warning would precede this line.
    node.await_log("the token is revoked", 'client="again"')
    assert node.log.read_text().count("ignoring the iat of a token") == 1


def test_a_lifetime_limit_that_would_lock_out_clients_is_reported(node: Node) -> None:
    now_s = int(time.time())
    with connect(node, "tablet", {"sub": "cy", "iat": now_s, "exp": now_s + 7200}):
        node.api.call("DELETE", "/users/departed/tokens")
        assert "revocations of tokens end sooner" in node.ctl("settings", "set", "auth.jwt_lifetime_max", "1s", code=1).stderr
        changed = node.ctl("settings", "set", "auth.jwt_lifetime_max", "1h", "--yes")
    assert "up to 7200 s" in changed.stdout + changed.stderr
    node.ctl("settings", "unset", "auth.jwt_lifetime_max")
    assert "valid again" in node.ctl("user", "lift-revocation", "--ended").stdout


def test_restrictions_apply_to_every_message_of_a_client_and_not_to_the_api(node: Node) -> None:
    done = node.ctl("history", "set", "strict", "--for", "1d", "--qos0", "--only-stored", "--expiry-intervals", "1h,1min")
    assert "qos0 keeps only those of the HTTP API" in done.stderr
    with connect(node, "old", issue("ben"), version=4) as old:
        old.send(packets.publish("strict", b"at QoS 0", version=4) + packets.publish("strict", b"retained", 1, version=4, retain=True))
        old.receive(packets.PUBACK)
        old.publish("strict", b"plain")
    with pytest.raises(packets.Closed, match="CONNACK 0x5"):
        connect(node, "old", issue("ben"), version=4, will=("strict", "will", 1, True))
    with connect(node, "new", issue("ben")) as new:
        assert new.publish("$delayed/1/strict", b"scheduled", packets.message_expiry(61)).code == NOT_AUTHORIZED
        assert new.publish("elsewhere", b"free", packets.message_expiry(61)).code == 0
        assert new.publish("strict", b"allowed", packets.message_expiry(3600)).code == 0
    node.api.publish("strict", "by the backend", retain=True, expiry_s=61)
    assert sorted(payloads(node, "strict")) == ["allowed", "by the backend", "plain"]


def test_restrictions_survive_an_export_and_a_dump(magpie: Path, node: Node, tmp_path: Path) -> None:
    for invalid in ([0], list(range(1, 10))):
        refused = node.api.call("PUT", path("history-rules", "kept"), {"for_s": 60, "expiry_intervals_s": invalid}, 400)
        assert refused["field"] == "expiry_intervals_s"
    node.api.keep_history("kept", only_stored=True, expiry_intervals_s=[86_400, 60, 60])
    node.api.keep_history("kept")
    node.api.publish("kept")
    expected = (True, [60, 86_400])
    assert restrictions(node, "kept") == expected

    (tmp_path / "cluster.toml").write_text(node.ctl("export").stdout)
    node.ctl("history", "set", "kept", "--for", "90d", "--only-stored=false", "--expiry-intervals", "any")
    assert restrictions(node, "kept") == (False, [])
    node.ctl("apply", tmp_path / "cluster.toml")
    assert restrictions(node, "kept") == expected

    (tmp_path / "dump.jsonl").write_text(node.ctl("dump", "--topic", "kept").stdout)
    programs.run([magpie, "import", tmp_path / "dump.jsonl", "--partitions", 1, "--to", tmp_path / "imported"])
    copy = Cluster(magpie, 1, CALM, {"partitions": 1})
    with copy.restored(tmp_path / "imported"):
        assert restrictions(copy.nodes[0], "kept") == expected


def test_an_exempt_user_passes_the_quota_on_every_way_into_history(node: Node) -> None:
    node.api.keep_history("answers", qos0=True, user_bytes_per_day=1024)
    node.api.call("POST", "/users/bot", {"password": PASSWORD}, 201)
    large = "x" * 2000

    def bot(**options: Any) -> closing[Client]:
        return closing(Client(node.mqtt, "bot", username="bot", password=PASSWORD, **options))

    node.ctl("user", "limits", "bot", "--exempt")
    with bot() as client:
        assert client.publish("answers", large.encode()).code == QUOTA_EXCEEDED
    node.api.call("POST", "/publish", {"topic": "answers", "payload": large, "qos": 1, "sender": "bot"}, 507)

    assert node.ctl_json("user", "limits", "bot", "--history-exempt")["limits"]["history_exempt"]
    node.api.publish("answers", large + "http", sender="bot")
    with bot(will=("answers", large + "will", 1, False)) as client:
        client.send(packets.publish("answers", f"{large}qos0".encode()))
        assert client.publish("$delayed/0/answers", f"{large}scheduled".encode()).code == 0
        assert client.publish("answers", f"{large}plain".encode()).code == 0
    expected = {"http", "will", "qos0", "scheduled", "plain"}
    wait_until("history has all messages", 30, lambda: {it.removeprefix(large) for it in payloads(node, "answers")} == expected)
