"""The commands and routes that have the same result on every node, directly after a change."""

import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from operator import itemgetter

import pytest

from administration.operations.devices import IDS, connect
from administration.operations.operator import NAMES, PARTITIONS, Operator, column
from kit.api import Api
from kit.webhook import receiving
from report import wait_until

pytestmark = pytest.mark.release


def test_all_nodes_agree_on_the_cluster(operator: Operator) -> None:
    operator.always("nodes", column("nodes", "name"), NAMES)
    operator.always("GET /resources", column("nodes", "name"), NAMES)
    operator.always("GET /latency", column("nodes", "name"), NAMES)
    operator.always("GET /history", itemgetter("missing"), [])
    operator.always("top", lambda it: any(column("limits", "missing_partitions")(it)), False)
    operator.always("secrets", itemgetter("agree"), True)
    assert operator.ctl("replication-factor 3")["factor"] == 3
    operator.always("replication-factor", itemgetter("factor", "down"), (3, []))
    operator.refuses("replication-factor 1", "confirm it with --yes")
    operator.always("GET /upgrade", itemgetter("to"), None)
    operator.refuses("upgrade", "no node knows a newer one")
    operator.refuses("upgrade --cancel", "no data format upgrade is prepared")
    assert operator.ctl("give-up-files --yes") == {"partitions": [], "missing": []}


def test_all_nodes_agree_on_access(operator: Operator) -> None:
    for _ in NAMES:
        operator.api("PUT /bans/user:eve", {})
        operator.always("GET /bans", column("bans", "target"), ["user:eve"])
        operator.api("DELETE /bans/user:eve", status=204)
        operator.always("GET /bans", column("bans", "target"), [])
    operator.always(f"ban add client:{IDS[0]} --dry-run", column("clients", "id"), IDS[:1])
    operator.ctl("ban add user:eve")
    operator.always("ban list", column("bans", "target"), ["user:eve"])
    operator.ctl("ban remove user:eve")
    assert operator.ctl("user revoke-tokens eve --for 1h")["user"] == "eve"
    operator.ctl("user lift-revocation eve")
    operator.ctl("user lift-revocation --ended")
    (operator.home / "password").write_text("correct horse")
    operator.ctl("user add ann --password-file password")
    operator.ctl("user passwd ann --password-file password")
    operator.ctl("user limits ann --publish-rate 500")
    operator.always("GET /users/ann", lambda it: it["limits"]["publish_rate"], 500)
    (operator.home / "users.csv").write_text("user_id,password,is_superuser\nben,battery staple,false\n")
    operator.run("user import users.csv --yes")
    operator.api("PUT /users/ben", {"password": "another staple"}, 204)
    operator.ctl("user superuser ben true")
    operator.always("user list", column("users", "superuser"), [False, True])
    operator.ctl("user remove ben")
    operator.always("GET /users", column("users", "name"), ["ann"])
    rule = operator.ctl("acl add deny publish closed --user ann")["id"]
    operator.always("explain publish ann closed", itemgetter("allowed"), False)
    rule = operator.ctl(f"acl edit {rule} --action subscribe")["id"]
    operator.always("explain subscribe ann closed", column("rules", "id"), [rule])
    operator.ctl(f"acl remove {rule}")
    (operator.home / "acl").write_text("user ann\ntopic read news\n")
    operator.run("acl import acl --yes")
    operator.always("acl list --user ann", lambda it: {"news", "closed"} & set(column("rules", "pattern")(it)), {"news"})


def test_all_nodes_agree_on_sessions(operator: Operator) -> None:
    """The user has enough devices for some to be in a partition that the responding node lacks."""
    ids = [f"ann-{number}" for number in range(2 * PARTITIONS)]
    login = {"username": "ann", "password": "correct horse"}
    for name in ids[1:]:
        connect(operator.shipped.port, name, **login).close()
    with contextlib.closing(connect(operator.shipped.port, ids[0], **login)) as phone, ThreadPoolExecutor() as pool:
        operator.always("user devices ann", column("devices", "client"), ids)
        operator.always("POST /online", itemgetter("online"), ["ann"], body={"users": ["ann", "ben"]})
        assert operator.ctl("user subscribe ann news --qos 1")["changed"] == ids
        operator.always("receivers news", column("receivers", "client"), ids)
        operator.always("GET /topics", column("topics", "filter"), ["news"])
        operator.api("POST /publish", {"topic": "news", "payload": "queued"})
        operator.always("sessions show ann-1", itemgetter("waiting_messages"), 1)
        assert operator.ctl("user unsubscribe ann news")["changed"] == ids
        operator.ctl(f"sessions delete {ids.pop()}")
        operator.always(f"sessions list --limit {len(ids) + 1}", column("sessions", "client"), [*ids, "beyond-0"])
        trace = pool.submit(operator.run, "trace --user ann --for 2s")
        wait_until("the trace ends", 60, lambda: phone.publish("traced", b"") and trace.done(), every=0.2)
        assert "traced" in trace.result().stdout


def test_all_nodes_agree_on_messages(operator: Operator) -> None:
    operator.ctl("history set 'chat/#' --for 1d --bytes 64MiB")
    operator.always("GET /messages/chat%2F1", itemgetter("messages"), [])
    operator.always("history list", column("rules", "filter"), ["chat/#"])
    operator.ctl("membership add ann chat/1")
    operator.api("PUT /users/ben/memberships/chat%2F1")
    operator.api("POST /memberships", {"add": [{"user": "eve", "filter": "chat/1"}]})
    operator.always("membership list --filter chat/1", column("memberships", "user"), ["ann", "ben", "eve"])
    operator.ctl("membership remove ben chat/1")
    operator.always("membership list --user ben", itemgetter("memberships"), [])
    operator.ctl("membership add ben chat/2")
    operator.always("membership count chat/2", itemgetter("members"), 1)
    operator.ctl("membership close chat/2 --yes")
    operator.always("membership count chat/2", itemgetter("members"), 0)
    sent = [operator.api("POST /publish", {"topic": "chat/1", "payload": name, "retain": True})["id"] for name in NAMES]
    operator.always(f"GET /messages/chat%2F1/{sent[-1]}", itemgetter("payload"), NAMES[-1])
    operator.always("history show chat/1", column("messages", "id"), sent)
    operator.always("GET /users/ann/timeline", column("messages", "id"), sent)
    operator.api("PUT /users/ann/chats/chat%2F1", {"read": sent[0]})
    operator.always("membership chats ann", column("chats", "unread"), [3])
    operator.always(f"explain message ann chat/1 {sent[0]}", itemgetter("findings"), ["read"])
    operator.always("POST /unread", itemgetter("users"), {"ann": {"unread": 3, "chats": 1, "mentions": 0}}, body={"users": ["ann"]})
    operator.ctl("membership private ann chat/1 pinned")
    operator.always("membership chats ann", column("chats", "private"), ["pinned"])
    operator.always("retained show chat/1", itemgetter("payload_text"), NAMES[-1])
    tree = Api("127.0.0.1", operator.shipped.http, operator.nodes[0].token).attempt("GET", "/topic-tree?filter=chat/1&seconds=1")
    assert column("topics", "topic")(json.loads(tree.text.splitlines()[0])) == ["chat/1"]
    operator.ctl("retained clear chat/1")
    operator.always("retained list 'chat/#'", itemgetter("messages"), [])


def test_all_nodes_agree_on_dumps(operator: Operator) -> None:
    topics = [f"chat/dumped/{number}" for number in range(2 * PARTITIONS)]
    operator.api("POST /publish", {"messages": [{"topic": topic, "sender": "eve"} for topic in topics]})
    chat = ["chat/1"] * len(NAMES)
    for flags, users, expected in (("", ["ann", "eve"], chat + topics), ("--user eve", ["eve"], topics), ("--topic chat/1", ["ann", "eve"], chat)):
        lines = [json.loads(line) for line in operator.run(f"dump {flags}").stdout.splitlines()]
        assert sorted(line["user"] for line in lines if line["type"] == "membership") == users
        assert sorted(line["topic"] for line in lines if line["type"] == "message") == expected


def test_all_nodes_agree_on_the_configuration(operator: Operator) -> None:
    operator.ctl("settings set cluster.delayed true --yes")
    scheduled = operator.api("POST /publish", {"topic": "chat/1", "delay_s": 3600})["id"]
    operator.always("GET /delayed", column("messages", "id"), [scheduled])
    operator.api(f"DELETE /delayed/{scheduled}", status=204)
    operator.always("GET /delayed", itemgetter("messages"), [])
    exported = {operator.run("export").stdout for _ in NAMES}
    assert len(exported) == 1
    (operator.home / "cluster.toml").write_text(exported.pop())
    operator.ctl("settings unset cluster.delayed --yes")
    operator.always("settings list", lambda it: column("settings", "source")(it).count("set"), 2)
    assert "delayed" in operator.run("diff cluster.toml", 1).stdout
    operator.run("apply cluster.toml --yes")
    for _ in NAMES:
        operator.run("diff cluster.toml")


def test_all_nodes_agree_on_sinks(operator: Operator) -> None:
    bodies = list[bytes]()
    with receiving(lambda body: bodies.append(body) or 200) as url:
        operator.ctl(f"sink add hook --filter orders --url {url} --bytes 64MiB")
        operator.ctl("sink set hook --timeout 7s")
        operator.ctl("sink pause hook")
        operator.always("sink list", lambda it: itemgetter("state", "timeout_ms")(it["sinks"][0]), ("paused", 7000))
        sent = operator.api("POST /publish", {"topic": "orders"})["id"]
        operator.refuses(f"sink skip hook {sent}", "paused sink")
        operator.refuses("dead-letters retry --sink hook", "is paused")
        operator.ctl("sink resume hook")
        operator.always("dead-letters list --sink hook", itemgetter("letters"), [])
        operator.ctl("dead-letters retry --sink hook")
        operator.ctl("dead-letters drop --sink hook --yes")
        operator.always("POST /sink-preview", itemgetter("holds"), True, body={"where": "json.t > 0"})
        operator.always("share list --filter orders", itemgetter("groups"), [])
        wait_until("the webhook gets the message", 30, lambda: any(sent.encode() in body for body in bodies))
        operator.ctl("sink remove hook --yes")
        operator.always("GET /sinks", itemgetter("sinks"), [])


def test_all_nodes_agree_on_backups(operator: Operator) -> None:
    (operator.home / "backups").mkdir()
    started_ms = operator.ctl("backup backups --per-partition")["started_ms"]
    operator.always("GET /backup/last", itemgetter("started_ms"), started_ms)
    operator.always("GET /restore/history", itemgetter("partitions"), [])
    operator.run("restore-history backups")
    assert operator.api("DELETE /restore/history")["partitions"] == []


def test_all_nodes_agree_on_erasures(operator: Operator) -> None:
    first, *others = column("messages", "id")(operator.api("GET /messages/chat%2F1"))
    operator.ctl(f"erasure message chat/1 {first}")
    operator.always("GET /messages/chat%2F1", column("messages", "id"), others)
    operator.ctl("erasure topic chat/1 --yes")
    operator.always("GET /messages/chat%2F1", itemgetter("messages"), [])
    operator.ctl("user erase ann --yes")
    operator.always("GET /users/ann/devices", itemgetter("devices"), [])
    operator.ctl("erasure flush")
    operator.always("erasure status", itemgetter("pending"), 0)
    assert set(column("erasures", "kind")(operator.ctl("erasure export"))) - {"expired"} == {"message", "topic"}
    operator.ctl("history remove 'chat/#' --yes")
    operator.always("GET /history-rules", itemgetter("rules"), [])
