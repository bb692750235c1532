"""The commands and routes that default to the responding node."""

import contextlib
import json
from operator import itemgetter

import pytest

import packets
from administration.operations.devices import IDS
from administration.operations.operator import NAMES, OPERATOR, PARTITIONS, Operator, column
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.release


def test_the_status_is_that_of_the_named_node_or_has_all_partitions(operator: Operator) -> None:
    assert sorted(operator.api("GET /status")["node_name"] for _ in NAMES) == NAMES
    operator.always("status --node node4", itemgetter("node_name"), "node4")
    groups = [*map(str, range(PARTITIONS)), "control"]
    operator.always("status --all-nodes", lambda it: (it["clients"], it["missing"], column("groups", "group")(it)), (len(IDS), [], groups))
    for command in ("status", "clients", "reload", "drain", "undrain"):
        operator.refuses(f"{command} --node node9", 'no node "node9"')


def test_a_client_is_found_and_shown_on_its_own_node(operator: Operator) -> None:
    by_node = operator.clients()
    for _ in NAMES:
        for client in operator.ctl("clients")["clients"]:
            assert client["id"] in by_node[client["node"]], f"{client['id']} is not on {client['node']}"
    operator.always("clients --all-nodes", column("clients", "id"), IDS)
    operator.always("clients --node node2", column("clients", "id"), by_node["node2"])
    client = by_node["node2"][0]
    operator.always(f"clients show {client}", lambda it: it["client"]["node"], "node2")
    for query in ("nodes=all", "node=node2"):
        operator.always(f"GET /clients/{client}?{query}", itemgetter("id", "node"), (client, "node2"))
    for method in ("GET", "DELETE"):
        operator.always(f"{method} /clients/{client}?node=node3", lambda it: "node3" in it["error"], True, status=404)
        operator.api(f"{method} /clients/{client}", status=404, port=operator.nodes[0].http)
        operator.api(f"{method} /clients/device?nodes=all", status=404)
    operator.always("POST /acl/preview?nodes=all", itemgetter("connected"), len(IDS), body={})
    denial = {"add": [{"effect": "deny", "action": "all", "who": "client:reader", "pattern": "#"}]}
    with contextlib.closing(Client(operator.shipped.port, "reader")) as reader:
        reader.subscribe("news")
        for node, ids in operator.clients().items():
            operator.always(f"POST /acl/preview?node={node}", column("clients", "id"), [it for it in ids if it == "reader"], body=denial)


def test_a_client_is_disconnected_on_its_node(operator: Operator) -> None:
    for is_named in (False, True):
        with contextlib.closing(Client(operator.shipped.port, "kicked")) as client:
            node = next(name for name, ids in operator.clients().items() if "kicked" in ids)
            kicked = operator.api(f"DELETE /clients/kicked?node={node}") if is_named else operator.ctl("kick kicked")
            assert (kicked["node"], client.receive(packets.DISCONNECT).code) == (node, 0x98)


def test_a_reload_reaches_the_named_node_or_all_and_names_one_that_fails(operator: Operator) -> None:
    token = "second-" + operator.nodes[0].token

    def accepted_by(names: list[str]) -> None:
        for node in operator.nodes:
            operator.api("GET /whoami", status=200 if node.name in names else 401, port=node.http, headers={"Authorization": f"Bearer {token}"})

    assert "--all-nodes" in operator.run("reload").stderr
    assert operator.run("reload", port=operator.nodes[0].http).stderr.count("--all-nodes") == 0
    for name in ("node1", "node2", "node4"):
        (operator.home / f"{name}.token").write_text(token)
    unreadable = operator.home / "node3.token"
    unreadable.mkdir()
    operator.always("reload --node node2", itemgetter("failed"), [])
    accepted_by(["node2"])
    operator.refuses("reload --all-nodes", "node3: the reload failed")
    accepted_by(["node1", "node2", "node4"])
    unreadable.rmdir()
    unreadable.write_text(token)
    assert column("nodes", "node")(operator.ctl("reload --all-nodes")) == NAMES
    accepted_by(NAMES)


def test_the_audit_log_has_the_address_of_the_operator_whatever_header_is_sent(operator: Operator) -> None:
    def addresses() -> list[str]:
        lines = [line for file in operator.home.glob("*.audit") for line in file.read_text().splitlines()]
        return [json.loads(line)["remote"].split(":")[0] for line in lines if "audited" in line]

    forged = {"X-Forwarded-For": "192.0.2.1"}
    for port in (operator.shipped.http, operator.nodes[0].http):
        operator.api("DELETE /users/audited", status=404, port=port, headers=forged)
    operator.api("DELETE /users/audited", status=401, headers=forged | {"Authorization": "Bearer " + revoked_key(operator)})
    wait_until("the requests are audited", 30, lambda: len(addresses()) >= 3)
    assert set(addresses()) == {OPERATOR}


def revoked_key(operator: Operator) -> str:
    """Its refusal is not merged with those of wrong tokens."""
    key = operator.ctl("api-key add ops --scope admin")["key"]
    operator.always("api-key list", column("keys", "name"), ["ops"])
    operator.always("GET /whoami", itemgetter("name"), "ops", headers={"Authorization": f"Bearer {key}"})
    operator.ctl("api-key remove ops")
    operator.always("GET /api-keys", column("keys", "name"), [])
    return key
