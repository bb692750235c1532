"""`magpie ctl` takes keywords in any letter case, shows white space, asks before it replaces something, and says what it does not know."""

import base64
import json
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest

from administration.guards.terminal import QUESTION, ctl, says
from kit.api import path
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from kit.programs import run
from kit.webhook import receiving, serving
from report import wait_until

pytestmark = [pytest.mark.release, pytest.mark.long]

KEYWORDS = """
acl = [{ effect = "ALLOW", action = "All", who = "USER:Ann", pattern = "Orders/#" }]
[settings]
"publish_check.on_failure" = "Allow"
[sinks.Hook]
filters = ["Orders/#"]
url = "http://127.0.0.1:PORT/"
content_type = "JSON"
from = "NOW"
[api_keys.Reader]
key = { env = "KEY" }
scope = "READ"
"""


@pytest.fixture(scope="module")
def node(magpie: Path) -> Iterator[Node]:
    with Cluster(magpie, 1, CALM) as cluster:
        yield cluster.nodes[0]


def rules(node: Node, who: str) -> list[tuple[str, str, str]]:
    return [(it["effect"], it["action"], it["pattern"]) for it in node.api.get("/acl")["rules"] if it["who"] == who]


def test_keywords_have_any_letter_case_and_names_keep_theirs(node: Node) -> None:
    file = KEYWORDS.replace("PORT", str(node.http))
    variables = {"KEY": "magpie_" + "a1" * 32}
    node.ctl("apply", "-", "--yes", stdin=file, variables=variables)
    node.ctl("user", "add", "Ann", stdin="password")
    node.ctl("diff", "-", stdin=file, variables=variables)
    node.ctl("acl", "add", "Deny", "PUBLISH", "Flag", "--user", "Ann")
    node.ctl("acl", "add", "--file", "-", stdin="DENY Subscribe User:Ann Line")
    node.api.call("POST", "/acl", {"effect": "DENY", "action": "History", "who": "User:Ann", "pattern": "Api"}, 201)
    assert rules(node, "user:Ann") == [("allow", "all", "Orders/#"), ("deny", "publish", "Flag"), ("deny", "subscribe", "Line"), ("deny", "history", "Api")]
    assert [it["pattern"] for it in node.api.get("/explain", action="PUBLISH", user="Ann", topic="Flag")["rules"]] == ["Flag"]
    assert node.api.get("/clients", nodes="ALL", order="Waiting")["missing"] == []
    members = [{"user": user, "filter": "Chat", "history": history, "if": "Absent"} for user, history in (("Ann", "ALL"), ("Ben", "None"))]
    node.api.call("POST", "/memberships", {"add": members})
    assert [(it["user"], it["history"]) for it in node.api.get("/memberships", filter="Chat")["memberships"]] == [("Ann", "all"), ("Ben", "none")]
    assert node.ctl_json("sink", "set", "Hook", "--qos0=TRUE", "--clear", "BATCH")["qos0"]
    assert node.ctl_json("api-key", "add", "Writer", "--scope", "Publish")["scope"] == "publish"
    assert node.ctl_json("ban", "add", "USER:Eve")["target"] == "user:Eve"
    settings = {"MAGPIE_LOG_FORMAT": "JSON", "MAGPIE_AUTH__ORDER": "JWT,Users", "MAGPIE_ALLOW_ANONYMOUS": "TRUE"}
    says(run([node.magpie, "check-config", "--print"], variables=settings).stdout, 'log_format = "json"', "allow_anonymous = true", "jwt")
    assert node.api.call("POST", "/memberships", {"add": [members[0] | {"history": "SOME"}]}, 400)["field"] == "add[0].history"


def test_white_space_is_shown_and_asked_about(node: Node) -> None:
    for line in (["ban", "add", "client:bad "], ["acl", "add", "deny", "all", "secret "], ["acl", "add", "deny", "all", "a", "--user", " eve"]):
        says(ctl(node, line, 1, answer="n"), "\\u0020", "has white space", QUESTION)
        node.ctl(*line)
    says(node.ctl("ban", "list").stdout, "client:bad\\u0020 ")
    listed = node.ctl("acl", "list").stdout
    says(listed, "secret\\u0020\n")
    says(node.ctl("acl", "add", "--file", "-", stdin=listed, code=1).stderr, "line")
    says(node.ctl("user", "add", "eve ", "--no-password").stderr, "white space")
    says(node.ctl("user", "list").stdout, "eve\\u0020 ")


def test_a_second_ban_shows_the_first_and_keeps_its_reason(node: Node) -> None:
    ctl(node, "ban add client:thief --reason stolen")
    assert QUESTION not in ctl(node, "ban add client:thief", answer="n"), "the same ban asks"
    says(ctl(node, "ban add client:thief --for 1h", 1, answer="n"), "already banned permanently", "stolen", QUESTION)
    replaced = node.ctl_json("ban", "add", "client:thief", "--for", "1h")
    assert replaced["reason"] == "stolen" and replaced["until_ms"] and replaced["existing"]["until_ms"] is None


def test_a_rule_is_edited_in_its_given_parts(node: Node) -> None:
    first = node.ctl_json("acl", "add", "allow", "publish", "one", "--user", "ben")["id"]
    second = node.ctl_json("acl", "edit", first, "--pattern", "two")["id"]
    assert rules(node, "user:ben") == [("allow", "publish", "two")]
    assert node.ctl_json("acl", "edit", second)["id"] == second
    says(ctl(node, f"acl edit {first} --everybody", 1), f"there is no rule {first}")


def test_the_credentials_of_a_sink_reach_no_new_address_unasked(node: Node) -> None:
    secret = "whsec_" + base64.b64encode(b"a" * 24).decode()
    requests = []
    with receiving(lambda _: 200) as old, receiving(lambda body: requests.append(body) or 200) as new:
        node.api.call("POST", "/sinks/moved", {"filters": ["moved"], "url": old, "secrets": [secret], "headers": {"a": "b"}}, 201)
        ctl(node, f"sink set moved --url {old}other")
        says(ctl(node, f"sink set moved --url {new}", 1), "--clear secrets,headers", "--yes")
        says(ctl(node, f"sink set moved --url {new} --clear secrets", 1, answer="n"), "--clear headers", QUESTION)
        assert requests == []
        assert node.ctl_json("sink", "set", "moved", "--url", new, "--yes")["header_names"] == ["a"]
        assert node.ctl_json("sink", "set", "moved", "--url", old, "--clear", "secrets,headers")["header_names"] == []


def test_a_clearing_that_a_sink_misses_is_no_success(node: Node) -> None:
    def is_suspended() -> bool:
        node.api.publish("full", "x" * (60 << 10), retain=True)
        return any(it["suspended"] for it in node.api.get("/sinks")["sinks"])

    with receiving(lambda _: 503) as url:
        node.api.call("POST", "/sinks/full", {"filters": ["full"], "url": url, "bytes_max": 64 << 10, "probe": False}, 201)
        wait_until("the sink has used up its budget", 60, is_suspended, every=0.2)
        says(ctl(node, "retained clear full", 1), "does not reach the sink full")
    assert node.api.attempt("GET", path("retained", "full")).status == 404


def test_the_answer_of_another_web_server_is_no_success(node: Node) -> None:
    def greet(request: BaseHTTPRequestHandler, _: bytes) -> None:
        request.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n<html>")

    with serving(greet) as url:
        says(ctl(node, f"--http {url} sink pause any", 1), "it is unknown whether the change was made")


def test_a_list_that_lacks_a_node_fails(magpie: Path) -> None:
    with Cluster(magpie, 3, CALM | {"MAGPIE_CLUSTER__DOWN_AFTER": "10m"}, {"partitions": 3}) as cluster:
        one, two, three = cluster.nodes
        three.api.publish("$own/state", retain=True)
        assert [it["topic"] for it in one.ctl_json("retained", "list", "--all")["messages"]] == ["$own/state"]
        client = Client(three.mqtt, "lost", keep_alive_s=0)
        client.subscribe("news")
        three.kill()
        wait_until("the partitions have leaders", 60, lambda: one.api.attempt("GET", "/sessions").status == 200)
        for line in ("clients --all-nodes", "receivers news", "user devices ann", "top", "sessions list", "sessions show lost"):
            says(ctl(one, line, 1), "the result is incomplete: node3")
        assert "no node waits" not in ctl(one, "give-up-files --yes", 1)
        assert [it["node"] for it in json.loads(one.ctl("--json", "clients", "--all-nodes", code=1).stdout)["missing"]] == ["node3"]
        client.close()
        two.kill()
        wait_until("the quorum is lost", 60, lambda: not any(it["has_quorum"] for it in one.status()["groups"]))
        for line in ("ban list", "acl list", "user list", "api-key list"):
            says(ctl(one, line, 1), "no quorum")
