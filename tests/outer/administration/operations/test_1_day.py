"""A day of changes to a cluster with 120 devices, none of which needs a restart."""

import contextlib
import json

import pytest

import packets
from administration.operations.devices import IDS, connect
from administration.operations.rig import NAMES, PARTITIONS, Rig, column
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.release


@pytest.fixture(autouse=True)
def shipped_balancer(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rig, "balancer", rig.shipped)


def test_one_command_raises_a_limit_after_its_alarm_without_a_disconnect(rig: Rig) -> None:
    def has_alarm() -> bool:
        return any("share of cluster.sessions_max" in text for text in column("alarms", "text")(rig.ctl("alarms")))

    rig.ctl("acl add allow all '#'")
    rig.ctl("acl add allow subscribe '$events/#'")
    rig.devices.start()
    wait_until("the limit raises its alarm", 30, has_alarm, every=0.3)
    rig.ctl("settings set cluster.sessions_max 10000")
    wait_until("the alarm ends", 30, lambda: not has_alarm(), every=0.3)

    def shares() -> list[int]:
        return [it["holds"]["sessions_max"] for it in rig.api("GET /status?nodes=all")["groups"] if it["holds"]]

    wait_until("the partitions follow the setting", 30, lambda: sum(shares()) >= 10000, every=0.1)
    for number in range(50):
        connect(rig.shipped.port, f"beyond-{number}").close()
    assert rig.devices.disconnects == []


def test_one_command_enables_chats_without_a_disconnect(rig: Rig) -> None:
    rig.api("GET /users/ann/chats", status=409)
    rig.ctl("settings set cluster.chats true")
    rig.always("GET /users/ann/chats", column("chats", "topic"), [])
    assert rig.devices.disconnects == []


def test_a_fourth_node_without_the_settings_of_the_cluster_loses_no_event(rig: Rig) -> None:
    """The new node lacks `cluster.events`, which concerns the partitions that it leads."""
    new = rig.nodes[3]
    new.start()
    rig.cluster.nodes.append(new)
    rig.await_serving(rig.nodes)

    def is_placed() -> bool:
        replicas = [[it for it in node.status()["groups"] if it["holds"]] for node in rig.nodes]
        return sum(map(len, replicas)) == 3 * PARTITIONS and all(any(it["leading"] for it in own) for own in replicas)

    wait_until("each node leads a partition, and lacks another", 90, is_placed, every=0.5)
    with contextlib.ExitStack() as stack:
        backend = stack.enter_context(contextlib.closing(Client(rig.shipped.port, "backend")))
        backend.subscribe("$events/presence/#")
        awaited = {f"visitor-{number}" for number in range(40)}
        for name in awaited:
            stack.callback(Client(rig.shipped.port, name).close)
        with contextlib.suppress(TimeoutError):
            while awaited:
                awaited -= set(column("events", "client")(json.loads(backend.receive(packets.PUBLISH, 20).payload)))
    assert not awaited, f"{len(awaited)} of 40 presence events are lost"
    assert rig.devices.disconnects == []


def test_after_a_rebalance_all_nodes_are_within_a_tenth_of_the_mean(rig: Rig) -> None:
    wait_until("the visitors have left", 30, lambda: sum(map(len, rig.clients().values())) == len(IDS))
    assert rig.clients()["node4"] == []
    assert not rig.ctl("rebalance --dry-run")["balanced"] and not rig.devices.disconnects, "the dry run is wrong"
    rig.ctl("rebalance --yes")
    rig.devices.await_connected()
    rig.await_serving(rig.nodes)
    counts = [len(ids) for ids in rig.clients().values()]
    mean = len(IDS) / len(NAMES)
    assert all(abs(count - mean) <= mean / 10 for count in counts), f"the nodes have {counts} clients"
    print(f"{counts} after {len(rig.devices.disconnects)} disconnects")
