"""The commands and routes that have the same result on every node, directly after a change."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from operator import itemgetter

import pytest

from administration.operations.devices import IDS, connect
from administration.operations.rig import NAMES, PARTITIONS, Rig, column
from kit.api import Api
from kit.webhook import receiving
from report import wait_until

pytestmark = pytest.mark.release


def test_all_nodes_agree_on_the_cluster(rig: Rig) -> None:
    rig.always("nodes", column("nodes", "name"), NAMES)
    rig.always("GET /resources", column("nodes", "name"), NAMES)
    rig.always("GET /latency", column("nodes", "name"), NAMES)
    rig.always("GET /history", itemgetter("missing"), [])
    rig.always("top", lambda it: any(column("limits", "missing_partitions")(it)), False)
    rig.always("secrets", itemgetter("agree"), True)
    rig.always("GET /upgrade", itemgetter("to"), None)
    rig.refuses("upgrade", "no node knows a newer one")
    rig.refuses("upgrade --cancel", "no data format upgrade is prepared")
    assert rig.ctl("give-up-files --yes") == {"partitions": [], "missing": []}


def test_all_nodes_agree_on_access(rig: Rig) -> None:
    for _ in NAMES:
        rig.api("PUT /bans/user:eve", {})
        rig.always("GET /bans", column("bans", "target"), ["user:eve"])
        rig.api("DELETE /bans/user:eve", status=204)
        rig.always("GET /bans", column("bans", "target"), [])
    rig.always(f"ban add client:{IDS[0]} --dry-run", column("clients", "id"), IDS[:1])
    rig.ctl("ban add user:eve")
    rig.always("ban list", column("bans", "target"), ["user:eve"])
    rig.ctl("ban remove user:eve")
    assert rig.ctl("user revoke-tokens eve --for 1h")["user"] == "eve"
    rig.ctl("user lift-revocation eve")
    rig.ctl("user lift-revocation --ended")
    (rig.home / "password").write_text("correct horse")
    rig.ctl("user add ann --password-file password")
    rig.ctl("user passwd ann --password-file password")
    rig.ctl("user limits ann --publish-rate 500")
    rig.always("GET /users/ann", lambda it: it["limits"]["publish_rate"], 500)
    (rig.home / "users.csv").write_text("user_id,password,is_superuser\nben,battery staple,false\n")
    rig.run("user import users.csv --yes")
    rig.api("PUT /users/ben", {"password": "another staple"}, 204)
    rig.ctl("user superuser ben true")
    rig.always("user list", column("users", "superuser"), [False, True])
    rig.ctl("user remove ben")
    rig.always("GET /users", column("users", "name"), ["ann"])
    rule = rig.ctl("acl add deny publish closed --user ann")["id"]
    rig.always("explain publish ann closed", itemgetter("allowed"), False)
    rig.ctl(f"acl remove {rule}")
    (rig.home / "acl").write_text("user ann\ntopic read news\n")
    rig.run("acl import acl --yes")
    rig.always("acl list --user ann", lambda it: {"news", "closed"} & set(column("rules", "pattern")(it)), {"news"})


def test_all_nodes_agree_on_sessions(rig: Rig) -> None:
    """The user has enough devices for some to be in a partition that the responding node lacks."""
    ids = [f"ann-{number}" for number in range(2 * PARTITIONS)]
    login = {"username": "ann", "password": "correct horse"}
    for name in ids[1:]:
        connect(rig.shipped.port, name, **login).close()
    with contextlib.closing(connect(rig.shipped.port, ids[0], **login)) as phone, ThreadPoolExecutor() as pool:
        rig.always("user devices ann", column("devices", "client"), ids)
        rig.always("POST /online", itemgetter("online"), ["ann"], body={"users": ["ann", "ben"]})
        assert rig.ctl("user subscribe ann news --qos 1")["changed"] == ids
        rig.always("receivers news", column("receivers", "client"), ids)
        rig.always("GET /topics", column("topics", "filter"), ["news"])
        rig.api("POST /publish", {"topic": "news", "payload": "queued"})
        rig.always("sessions show ann-1", itemgetter("waiting_messages"), 1)
        assert rig.ctl("user unsubscribe ann news")["changed"] == ids
        rig.ctl(f"sessions delete {ids.pop()}")
        rig.always(f"sessions list --limit {len(ids) + 1}", column("sessions", "client"), [*ids, "beyond-0"])
        trace = pool.submit(rig.run, "trace --user ann --for 2s")
        wait_until("the trace ends", 60, lambda: phone.publish("traced", b"") and trace.done(), every=0.2)
        assert "traced" in trace.result().stdout


def test_all_nodes_agree_on_messages(rig: Rig) -> None:
    rig.ctl("history set 'chat/#' --for 1d --bytes 64MiB")
    rig.always("GET /messages/chat%2F1", itemgetter("messages"), [])
    rig.always("history list", column("rules", "filter"), ["chat/#"])
    rig.ctl("membership add ann chat/1")
    rig.api("PUT /users/ben/memberships/chat%2F1")
    rig.api("POST /memberships", {"add": [{"user": "eve", "filter": "chat/1"}]})
    rig.always("membership list --filter chat/1", column("memberships", "user"), ["ann", "ben", "eve"])
    rig.ctl("membership remove ben chat/1")
    rig.always("membership list --user ben", itemgetter("memberships"), [])
    sent = [rig.api("POST /publish", {"topic": "chat/1", "payload": name, "retain": True})["id"] for name in NAMES]
    rig.always(f"GET /messages/chat%2F1/{sent[-1]}", itemgetter("payload"), NAMES[-1])
    rig.always("history show chat/1", column("messages", "id"), sent)
    rig.api("PUT /users/ann/chats/chat%2F1", {"read": sent[0]})
    rig.always("membership chats ann", column("chats", "unread"), [3])
    rig.always("POST /unread", itemgetter("users"), {"ann": {"unread": 3, "chats": 1, "mentions": 0}}, body={"users": ["ann"]})
    rig.ctl("membership private ann chat/1 pinned")
    rig.always("membership chats ann", column("chats", "private"), ["pinned"])
    rig.always("retained show chat/1", itemgetter("payload_text"), NAMES[-1])
    tree = Api("127.0.0.1", rig.shipped.http, rig.nodes[0].token).attempt("GET", "/topic-tree?filter=chat/1&seconds=1")
    assert column("topics", "topic")(json.loads(tree.text.splitlines()[0])) == ["chat/1"]
    rig.ctl("retained clear chat/1")
    rig.always("retained list 'chat/#'", itemgetter("messages"), [])


def test_all_nodes_agree_on_dumps(rig: Rig) -> None:
    topics = [f"chat/dumped/{number}" for number in range(2 * PARTITIONS)]
    rig.api("POST /publish", {"messages": [{"topic": topic, "sender": "eve"} for topic in topics]})
    chat = ["chat/1"] * len(NAMES)
    for flags, users, expected in (("", ["ann", "eve"], chat + topics), ("--user eve", ["eve"], topics), ("--topic chat/1", ["ann", "eve"], chat)):
        lines = [json.loads(line) for line in rig.run(f"dump {flags}").stdout.splitlines()]
        assert sorted(line["user"] for line in lines if line["type"] == "membership") == users
        assert sorted(line["topic"] for line in lines if line["type"] == "message") == expected


def test_all_nodes_agree_on_the_configuration(rig: Rig) -> None:
    rig.ctl("settings set cluster.delayed true --yes")
    scheduled = rig.api("POST /publish", {"topic": "chat/1", "delay_s": 3600})["id"]
    rig.always("GET /delayed", column("messages", "id"), [scheduled])
    rig.api(f"DELETE /delayed/{scheduled}", status=204)
    rig.always("GET /delayed", itemgetter("messages"), [])
    exported = {rig.run("export").stdout for _ in NAMES}
    assert len(exported) == 1
    (rig.home / "cluster.toml").write_text(exported.pop())
    rig.ctl("settings unset cluster.delayed --yes")
    rig.always("settings list", lambda it: column("settings", "source")(it).count("set"), 2)
    assert "delayed" in rig.run("diff cluster.toml", 1).stdout
    rig.run("apply cluster.toml --yes")
    for _ in NAMES:
        rig.run("diff cluster.toml")


def test_all_nodes_agree_on_sinks(rig: Rig) -> None:
    bodies = list[bytes]()
    with receiving(lambda body: bodies.append(body) or 200) as url:
        rig.ctl(f"sink add hook --filter orders --url {url} --bytes 64MiB")
        rig.ctl("sink set hook --timeout 7s")
        rig.ctl("sink pause hook")
        rig.always("sink list", lambda it: itemgetter("state", "timeout_ms")(it["sinks"][0]), ("paused", 7000))
        sent = rig.api("POST /publish", {"topic": "orders"})["id"]
        rig.refuses(f"sink skip hook {sent}", "paused sink")
        rig.ctl("sink resume hook")
        wait_until("the webhook gets the message", 30, lambda: any(sent.encode() in body for body in bodies))
        rig.ctl("sink remove hook --yes")
        rig.always("GET /sinks", itemgetter("sinks"), [])


def test_all_nodes_agree_on_backups(rig: Rig) -> None:
    (rig.home / "backups").mkdir()
    started_ms = rig.ctl("backup backups --per-partition")["started_ms"]
    rig.always("GET /backup/last", itemgetter("started_ms"), started_ms)
    rig.always("GET /restore/history", itemgetter("partitions"), [])
    rig.run("restore-history backups")
    assert rig.api("DELETE /restore/history")["partitions"] == []


def test_all_nodes_agree_on_erasures(rig: Rig) -> None:
    first, *others = column("messages", "id")(rig.api("GET /messages/chat%2F1"))
    rig.ctl(f"erasure message chat/1 {first}")
    rig.always("GET /messages/chat%2F1", column("messages", "id"), others)
    rig.ctl("erasure topic chat/1 --yes")
    rig.always("GET /messages/chat%2F1", itemgetter("messages"), [])
    rig.ctl("user erase ann --yes")
    rig.always("GET /users/ann/devices", itemgetter("devices"), [])
    rig.ctl("erasure flush")
    rig.always("erasure status", itemgetter("pending"), 0)
    assert set(column("erasures", "kind")(rig.ctl("erasure export"))) - {"expired"} == {"message", "topic"}
    rig.ctl("history remove 'chat/#' --yes")
    rig.always("GET /history-rules", itemgetter("rules"), [])
