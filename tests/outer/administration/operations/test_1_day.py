"""A day of changes to a cluster with 120 devices, none of which needs a restart."""

import contextlib
import json

import pytest

import packets
from administration.operations.devices import IDS, connect
from administration.operations.operator import NAMES, PARTITIONS, Operator, column
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.release


@pytest.fixture(autouse=True)
def shipped_balancer(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operator, "balancer", operator.shipped)


def test_one_command_raises_a_limit_after_its_alarm_without_a_disconnect(operator: Operator) -> None:
    def has_alarm() -> bool:
        return any("share of cluster.sessions_max" in text for text in column("alarms", "text")(operator.ctl("alarms")))

    operator.ctl("acl add allow all '#'")
    operator.ctl("acl add allow subscribe '$events/#'")
    operator.devices.start()
    wait_until("the limit raises its alarm", 30, has_alarm, every=0.3)
    operator.ctl("settings set cluster.sessions_max 10000")
    wait_until("the alarm ends", 30, lambda: not has_alarm(), every=0.3)

    def shares() -> list[int]:
        return [it["holds"]["sessions_max"] for it in operator.api("GET /status?nodes=all")["groups"] if it["holds"]]

    wait_until("the partitions follow the setting", 30, lambda: sum(shares()) >= 10000, every=0.1)
    for number in range(50):
        connect(operator.shipped.port, f"beyond-{number}").close()
    assert operator.devices.disconnects == []


def test_one_command_enables_chats_without_a_disconnect(operator: Operator) -> None:
    operator.api("GET /users/ann/chats", status=409)
    operator.ctl("settings set cluster.chats true")
    operator.always("GET /users/ann/chats", column("chats", "topic"), [])
    assert operator.devices.disconnects == []


def test_a_fourth_node_without_the_settings_of_the_cluster_loses_no_event(operator: Operator) -> None:
    """The new node lacks `cluster.events`, which concerns the partitions that it leads."""
    new = operator.nodes[3]
    new.start()
    operator.cluster.nodes.append(new)
    operator.await_serving(operator.nodes)

    def is_placed() -> bool:
        replicas = [[it for it in node.status()["groups"] if it["holds"]] for node in operator.nodes]
        return sum(map(len, replicas)) == 3 * PARTITIONS and all(any(it["leading"] for it in own) for own in replicas)

    wait_until("each node leads a partition, and lacks another", 90, is_placed, every=0.5)
    with contextlib.ExitStack() as stack:
        backend = stack.enter_context(contextlib.closing(Client(operator.shipped.port, "backend")))
        backend.subscribe("$events/presence/#")
        awaited = {f"visitor-{number}" for number in range(40)}
        for name in awaited:
            stack.callback(Client(operator.shipped.port, name).close)
        with contextlib.suppress(TimeoutError):
            while awaited:
                awaited -= set(column("events", "client")(json.loads(backend.receive(packets.PUBLISH, 20).payload)))
    assert not awaited, f"{len(awaited)} of 40 presence events are lost"
    assert operator.devices.disconnects == []


def test_after_a_rebalance_all_nodes_are_within_a_tenth_of_the_mean(operator: Operator) -> None:
    wait_until("the visitors have left", 30, lambda: sum(map(len, operator.clients().values())) == len(IDS))
    assert operator.clients()["node4"] == []
    assert not operator.ctl("rebalance --dry-run")["balanced"] and not operator.devices.disconnects, "the dry run is wrong"
    operator.ctl("rebalance --yes")
    operator.devices.await_connected()
    operator.await_serving(operator.nodes)
    counts = [len(ids) for ids in operator.clients().values()]
    mean = len(IDS) / len(NAMES)
    assert all(abs(count - mean) <= mean / 10 for count in counts), f"the nodes have {counts} clients"
    print(f"{counts} after {len(operator.devices.disconnects)} disconnects")
