"""The commands and routes that default to the responding node."""

import contextlib
import json
from operator import itemgetter

import pytest

import packets
from administration.operations.devices import IDS
from administration.operations.rig import NAMES, OPERATOR, PARTITIONS, Rig, column
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.release


def test_the_status_is_that_of_the_named_node_or_has_all_partitions(rig: Rig) -> None:
    assert sorted(rig.api("GET /status")["node_name"] for _ in NAMES) == NAMES
    rig.always("status --node node4", itemgetter("node_name"), "node4")
    groups = [*map(str, range(PARTITIONS)), "control"]
    rig.always("status --all-nodes", lambda it: (it["clients"], it["missing"], column("groups", "group")(it)), (len(IDS), [], groups))
    for command in ("status", "clients", "reload", "drain", "undrain"):
        rig.refuses(f"{command} --node node9", 'no node "node9"')


def test_a_client_is_found_and_shown_on_its_own_node(rig: Rig) -> None:
    by_node = rig.clients()
    for _ in NAMES:
        for client in rig.ctl("clients")["clients"]:
            assert client["id"] in by_node[client["node"]], f"{client['id']} is not on {client['node']}"
    rig.always("clients --all-nodes", column("clients", "id"), IDS)
    rig.always("clients --node node2", column("clients", "id"), by_node["node2"])
    client = by_node["node2"][0]
    rig.always(f"clients show {client}", lambda it: it["client"]["node"], "node2")
    for query in ("nodes=all", "node=node2"):
        rig.always(f"GET /clients/{client}?{query}", itemgetter("id", "node"), (client, "node2"))
    for method in ("GET", "DELETE"):
        rig.always(f"{method} /clients/{client}?node=node3", lambda it: "node3" in it["error"], True, status=404)
        rig.api(f"{method} /clients/{client}", status=404, port=rig.nodes[0].http)
        rig.api(f"{method} /clients/device?nodes=all", status=404)
    rig.always("POST /acl/preview?nodes=all", itemgetter("connected"), len(IDS), body={})
    denial = {"add": [{"effect": "deny", "action": "all", "who": "client:reader", "pattern": "#"}]}
    with contextlib.closing(Client(rig.shipped.port, "reader")) as reader:
        reader.subscribe("news")
        for node, ids in rig.clients().items():
            rig.always(f"POST /acl/preview?node={node}", column("clients", "id"), [it for it in ids if it == "reader"], body=denial)


def test_a_client_is_disconnected_on_its_node(rig: Rig) -> None:
    for is_named in (False, True):
        with contextlib.closing(Client(rig.shipped.port, "kicked")) as client:
            node = next(name for name, ids in rig.clients().items() if "kicked" in ids)
            kicked = rig.api(f"DELETE /clients/kicked?node={node}") if is_named else rig.ctl("kick kicked")
            assert (kicked["node"], client.receive(packets.DISCONNECT).code) == (node, 0x98)


def test_a_reload_reaches_the_named_node_or_all_and_names_one_that_fails(rig: Rig) -> None:
    token = "second-" + rig.nodes[0].token

    def accepted_by(names: list[str]) -> None:
        for node in rig.nodes:
            rig.api("GET /whoami", status=200 if node.name in names else 401, port=node.http, headers={"Authorization": f"Bearer {token}"})

    assert "--all-nodes" in rig.run("reload").stderr
    assert rig.run("reload", port=rig.nodes[0].http).stderr.count("--all-nodes") == 0
    for name in ("node1", "node2", "node4"):
        (rig.home / f"{name}.token").write_text(token)
    unreadable = rig.home / "node3.token"
    unreadable.mkdir()
    rig.always("reload --node node2", itemgetter("failed"), [])
    accepted_by(["node2"])
    rig.refuses("reload --all-nodes", "node3: the reload failed")
    accepted_by(["node1", "node2", "node4"])
    unreadable.rmdir()
    unreadable.write_text(token)
    assert column("nodes", "node")(rig.ctl("reload --all-nodes")) == NAMES
    accepted_by(NAMES)


def test_the_audit_log_has_the_address_of_the_operator_whatever_header_is_sent(rig: Rig) -> None:
    def addresses() -> list[str]:
        lines = [line for file in rig.home.glob("*.audit") for line in file.read_text().splitlines()]
        return [json.loads(line)["remote"].split(":")[0] for line in lines if "audited" in line]

    forged = {"X-Forwarded-For": "192.0.2.1"}
    for port in (rig.shipped.http, rig.nodes[0].http):
        rig.api("DELETE /users/audited", status=404, port=port, headers=forged)
    rig.api("DELETE /users/audited", status=401, headers=forged | {"Authorization": "Bearer " + revoked_key(rig)})
    wait_until("the requests are audited", 30, lambda: len(addresses()) >= 3)
    assert set(addresses()) == {OPERATOR}


def revoked_key(rig: Rig) -> str:
    """Its refusal is not merged with those of wrong tokens."""
    key = rig.ctl("api-key add ops --scope admin")["key"]
    rig.always("api-key list", column("keys", "name"), ["ops"])
    rig.always("GET /whoami", itemgetter("name"), "ops", headers={"Authorization": f"Bearer {key}"})
    rig.ctl("api-key remove ops")
    rig.always("GET /api-keys", column("keys", "name"), [])
    return key
