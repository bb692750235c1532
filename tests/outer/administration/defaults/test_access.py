import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

import packets
from kit.chats import device
from kit.mqtt.blocking import Client
from kit.programs import run
from kit.webhook import receiving_with_headers

pytestmark = pytest.mark.default

NOBODY = 65534


def patterns(node):
    return sorted(it["pattern"] for it in node.api.get("/acl")["rules"])


@pytest.fixture
def tokenless(cluster):
    with cluster.without_token():
        yield cluster.nodes[0]


def test_loopback_needs_a_credential_once_there_is_a_key(cluster, tokenless):
    node = tokenless

    def statuses():
        attempts = [{}, {"X-Forwarded-For": "192.0.2.1"}, {"Authorization": "Bearer wrong"}, {"Authorization": "Digest a"}]
        return [node.api.attempt("GET", "/users", headers=it).status for it in attempts]

    assert statuses() == [200, 401, 401, 401]
    key = node.ctl_json("api-key", "add", "backend", "--scope", "read")["key"]
    assert statuses() == [401] * 4
    replace(node.api, token=key).get("/users")
    assert "backend" in node.ctl("api-key", "list").stdout
    assert "--yes" in node.ctl("api-key", "remove", "backend", code=1).stderr
    (file := cluster.home / "keys.toml").write_text("[api_keys]\n")
    assert "--yes" in node.ctl("apply", file, "--prune", code=1).stderr

    node.stop()
    node.environment = {"MAGPIE_TRUST_LOOPBACK": "true"}
    node.start()
    cluster.wait_ready()
    assert statuses() == [200, 401, 401, 401]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can run a command as another user")
def test_another_user_of_the_machine_needs_a_key(cluster, tokenless):
    tokenless.ctl("api-key", "add", "backend", "--scope", "read")
    cluster.home.chmod(0o755)
    magpie = shutil.copy(cluster.magpie, cluster.home)
    assert "needs a credential" in tokenless.ctl("user", "list", magpie=magpie, user=NOBODY, code=1).stderr


def test_apply_stops_at_a_rule_that_the_file_has_narrowed(cluster, node):
    file = cluster.home / "acl.toml"

    def apply(pattern, *flags, code=0):
        file.write_text(f'[[acl]]\neffect = "allow"\naction = "all"\nwho = "everybody"\npattern = "{pattern}"\n')
        return node.ctl("apply", file, *flags, code=code).stderr

    apply("inbox/#")
    refusal = apply("inbox/%u/#", "--yes", code=1)
    assert all(it in refusal for it in ("inbox/#", "inbox/%u/#", "--prune")) and patterns(node) == ["inbox/#"]
    apply("news/#")
    apply("inbox/%u/#", "--prune")
    assert patterns(node) == ["inbox/%u/#"]


def test_stored_credentials_reach_no_new_host_unasked(cluster, node):
    leaked = []

    def take(headers, _):
        leaked.extend(headers.get_all("authorization", []))
        return 200

    with receiving_with_headers(take) as other:
        sink = {"filters": ["a"], "url": "http://127.0.0.1:1/", "headers": {"authorization": "Bearer secret"}, "probe": False}
        node.api.call("POST", "/sinks/hook", sink, 201)
        assert node.api.call("PUT", "/sinks/hook", {"url": other}, 409)["field"] == "confirm"
        exported = node.api.get("/configuration")["configuration"]["sinks"]["hook"]
        refusal = node.api.call("POST", "/configuration?confirm=true", {"sinks": {"hook": exported | {"url": other, "probe": True}}}, 400)
        assert refusal["field"] == "sinks.hook.headers.authorization" and leaked == []
        node.api.call("PUT", "/sinks/hook", {"headers": exported["headers"], "probe": False}, 400)
        node.api.call("PUT", "/sinks/hook", {"url": "http://127.0.0.1:1/v2", "probe": False})
        node.api.call("PUT", "/sinks/hook?confirm=true", {"url": other})
        assert set(leaked) == {"Bearer secret"}


def test_a_ban_ends_a_delayed_will(node):
    node.ctl("user", "add", "root", "--superuser", stdin="secret\n")
    for name in ("stolen", "replaced", "honest", "root"):
        will = {
            "will": (f"status/{name}", b"offline", 1, True), "will_properties": b"\x18" + (86_400).to_bytes(4), "properties": packets.session_expiry(86_400),
        }
        client = Client(node.mqtt, name, username=name, password="secret", **will) if name == "root" else device(node, name, version=5, **will)
        client.send(packets.publish(f"status/{name}", b"online", 1, retain=True))
        client.receive(packets.PUBACK)
        client.close()
    node.api.publish("status/replaced", "from the backend", retain=True)
    listener = device(node, "listener", version=5)
    listener.subscribe("status/+", qos=1)
    for _ in range(4):
        listener.receive(packets.PUBLISH)
    for name in ("stolen", "replaced", "root"):
        node.ctl("ban", "add", f"user:{name}", "--yes")
    # A will is due when its session ends.
    for name in ("stolen", "replaced", "root", "honest"):
        node.ctl("sessions", "delete", name)
    received = [listener.receive(packets.PUBLISH) for _ in range(3)]
    assert [(it.topic, it.payload) for it in received] == [("status/stolen", b""), ("status/root", b""), ("status/honest", b"offline")]
    retained = node.api.get("/retained", payloads="true")["messages"]
    assert [it["payload"] for it in retained] == ["offline", "from the backend"]


def test_the_preview_names_a_publisher_that_loses_one_topic(node):
    rules = [{"effect": "allow", "action": "publish", "who": "everybody", "pattern": it} for it in ("readings/%u", "logs/%u")]
    first = node.api.call("POST", "/acl", rules, 201)["rules"][0]["id"]
    meter = device(node, "meter", version=5)
    meter.publish("readings/meter", b"1")
    [client] = node.api.call("POST", "/acl/preview", {"remove": [first]})["clients"]
    assert (client["id"], client["loses"], client["filter"]) == ("meter", "publishing", "readings/meter")
    assert "publish to some or all of readings/meter" in node.ctl("acl", "remove", first, "--dry-run").stdout


def test_one_of_several_simultaneous_edits_remains(node):
    rule = {"effect": "allow", "action": "all", "who": "everybody", "pattern": "a"}
    number = node.api.call("POST", "/acl", rule, 201)["id"]
    with ThreadPoolExecutor(8) as pool:
        for turn in range(5):
            edits = [pool.submit(node.api.attempt, "PUT", f"/acl/{number}", rule | {"pattern": f"{turn}/{it}"}) for it in range(8)]
            assert sorted(it.result().status for it in edits) == [200] + [404] * 7
            [number] = [it["id"] for it in node.api.get("/acl")["rules"]]


def test_a_ban_that_would_expire_at_once_lifts_none(node):
    node.ctl("ban", "add", "user:eve")
    assert "ban remove" in node.ctl("ban", "add", "user:eve", "--for", "0s", "--yes", code=2).stderr
    for end in ({"for_s": 0}, {"until_ms": 1}):
        node.api.call("PUT", "/bans/user:eve", end, 400)
    assert [it["until_ms"] for it in node.api.get("/bans")["bans"]] == [None]


def test_a_closing_deny_of_emqx_overrides_no_token(cluster, node):
    (file := cluster.home / "acl.conf").write_text('{allow, {ipaddr, "127.0.0.1"}, all, ["#"]}.\n{deny, all}.\n')
    assert "line 2: LEFT OUT" in node.ctl("acl", "import", file, "--yes").stderr
    assert device(node, "ann", version=5, claims={"acl": [{"permission": "allow", "action": "all", "topic": "a"}]}).publish("a", b"x").code < 0x80
    assert device(node, "eve", version=5).publish("a", b"x").code == 0x87


def test_the_users_of_dynamic_security_are_imported(cluster, node):
    run(["mosquitto_ctrl", "dynsec", "init", file := cluster.home / "dynamic-security.json", "admin", "correct-horse"])
    assert "roles and groups" in node.ctl("user", "import", file).stderr
    Client(node.mqtt, "admin", username="admin", password="correct-horse").close()
    assert "user import" in node.ctl("acl", "import", file, code=1).stderr
