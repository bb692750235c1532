"""Previews, confirmations and refusals of `magpie ctl`, on a terminal and in scripts."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

import packets
from administration.guards.terminal import QUESTION, ctl, says
from kit.load import Load
from kit.mqtt.blocking import Client
from kit.webhook import receiving
from report import wait_until

pytestmark = pytest.mark.release


def is_connected(client):
    try:
        client.send(packets.subscribe(["probe"], qos=2, version=client.version))
        assert client.receive(seconds=12).kind == packets.SUBACK
    except (packets.Closed, TimeoutError):
        return False
    return True


def test_a_ban_shows_its_effect_and_asks(cluster):
    node = cluster.nodes[0]
    clients = [Client(each.mqtt, f"on-{each.name}", version=4) for each in cluster.nodes]
    typo = "ban add network:127.0.0.1/2"
    says(ctl(node, typo, 1, answer="n"), "network:64.0.0.0/2", "3 of 3 connected clients", "on-node3", QUESTION, "nothing was changed")
    assert json.loads(ctl(node, f"{typo} --dry-run --json"))["losing"] == 3, "the dry run does not count all nodes"
    says(ctl(node, "ban add network:192.0.2.1/2", 1, answer=""), "None of 3", QUESTION)
    assert json.loads(ctl(node, "ban list --json"))["bans"] == [] and all(map(is_connected, clients)), "a declined ban is in force"
    assert QUESTION not in ctl(node, "ban add client:absent", answer="n"), "a harmless ban asks"
    says(ctl(node, "ban add client:on-node1", answer="y"), "1 of 3", QUESTION, "is banned")
    assert QUESTION not in ctl(node, "ban add client:on-node2 --yes", answer="n"), "--yes asks"
    added = json.loads(ctl(node, "ban add client:on-node3 --json"))
    assert added == {"target": "client:on-node3", "reason": "", "until_ms": None}, f"a script gets {added}"
    wait_until("banned clients are disconnected", 30, lambda: not any(map(is_connected, clients)))


def test_removing_a_user_shows_its_effect_and_asks(cluster):
    node, other = cluster.nodes[:2]
    ctl(node, "user add ann")
    wait_until("the user is replicated", 30, lambda: other.api.attempt("GET", "/users/ann").status == 200)
    command = [node.magpie, "sub", "-p", str(other.mqtt), "-i", "phone", "-u", "ann", "-P", "password", "-t", "a"]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as phone:
        try:
            wait_until("the client is connected", 30, lambda: other.api.attempt("GET", "/clients/phone").status == 200)
            says(ctl(node, "user remove ann --dry-run"), "1 of 1 connected clients", "phone", "node2")
            says(ctl(node, "user remove ann", 1, answer="n"), "phone", QUESTION)
            assert json.loads(ctl(node, "user remove ann --json")) == {"removed": "ann"}, "a script gets other output"
            assert 'there is no user "ann"' in ctl(node, "user remove ann", 1)
            assert "no such user" in ctl(node, "user remove ann --dry-run", 1)
        finally:
            phone.kill()


@pytest.fixture
def failing_url():
    with receiving(lambda _: 503) as url:
        yield url


def test_deleting_history_or_a_sink_asks(cluster, failing_url):
    node, other = cluster.nodes[:2]
    for harmless in ("--for 1d", "--for 90d --bytes 50GiB"):
        assert QUESTION not in ctl(node, f"history set chat/# {harmless}", answer="n"), f"{harmless} asks"
    ctl(node, f"sink add archive --filter chat/# --url {failing_url} --no-probe")
    for lower in ("--for 3m", "--for 90d --bytes 1GiB"):
        says(ctl(other, f"history set chat/# {lower}", 1, answer="n"), "for 90d, up to 50.0 GiB", QUESTION)
    says(ctl(other, "history remove chat/#", 1, answer="n"), "permanently deletes", QUESTION)
    says(ctl(other, "sink remove archive", 1, answer="n"), "0 undelivered messages", QUESTION)
    assert "90d  50.0 GiB" in ctl(node, "history list")
    says(ctl(node, "history remove chat/#", answer="y"), QUESTION, "is removed")
    assert QUESTION not in ctl(node, "sink remove archive --yes", answer="n"), "--yes asks"


def draining(node):
    return [member["name"] for member in node.status()["members"] if member["draining"] and member["state"] == "up"]


def test_a_second_drain_is_refused_and_a_drain_can_be_undone(cluster):
    one, two, three = cluster.nodes
    client = Client(one.mqtt, "drained", version=4)
    says(ctl(one, "drain", 1, answer="n"), "node1 disconnects 1 clients", "2 other nodes", QUESTION)
    ctl(one, "drain --dry-run")
    assert is_connected(client) and one.is_ready(), "a declined drain has begun"
    for _ in range(2):
        assert json.loads(ctl(one, "drain --json")) == {"drained": "node1"}, "a script gets other output"
    assert not is_connected(client), "the client is still connected"
    wait_until("all nodes show the drain", 30, lambda: all(draining(node) == ["node1"] for node in cluster.nodes))
    assert "draining" in next(row for row in ctl(two, "nodes").splitlines() if row.startswith("node1"))
    assert "2 nodes up, 1 draining" in ctl(three, "status")
    for line in ("drain", "drain --yes", "drain --dry-run"):
        says(ctl(two, line, 1), "node1 is draining", "--force")
    two.api.call("POST", "/drain", status=409)
    three.api.call("POST", "/drain?node=node2", status=409)
    assert two.is_ready(), "the API drains a second node"
    ctl(two, "drain --force")
    three.api.call("DELETE", "/drain?node=node2", status=202)
    assert json.loads(ctl(one, "undrain --json")) == {"undrained": "node1"} and one.is_ready(), "undrain returns before the node is ready"
    cluster.wait_ready()
    wait_until("leaderships return", 60, lambda: any(group["leading"] for group in one.status()["groups"]) and draining(three) == [])
    with Load(cluster.nodes) as load:
        pass
    print(load.summary())


def test_one_of_several_simultaneous_drains_succeeds(cluster):
    with ThreadPoolExecutor(3) as pool:
        for _ in range(5):
            codes = sorted(pool.map(lambda node: node.api.attempt("POST", "/drain").status, cluster.nodes))
            wait_until("all nodes show a drain", 30, lambda: all(map(draining, cluster.nodes)))
            for node in cluster.nodes:
                ctl(node, "undrain")
            assert codes == [202, 409, 409], f"three simultaneous drains are answered with {codes}"
            wait_until("no node shows a drain", 30, lambda: not any(map(draining, cluster.nodes)))


def test_a_node_that_is_down_blocks_a_drain_but_not_sigterm(cluster):
    one, two, three = cluster.nodes
    three.kill()
    assert "node3 is down" in ctl(one, "drain", 1)
    # SIGTERM is not refused: this checks the exit code.
    two.stop()
