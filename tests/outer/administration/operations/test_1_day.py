"""A day of changes to a cluster with 120 devices, none of which needs a restart."""

import contextlib
import json

import packets
from kit.mqtt.blocking import Client
from operations.devices import IDS, connect
from operations.rig import NAMES, PARTITIONS, Rig, column, equal
from report import check, wait_until


def raise_limit(rig: Rig) -> None:
    def has_alarm() -> bool:
        return any("share of cluster.sessions_max" in text for text in column("alarms", "text")(rig.ctl("alarms")))

    rig.ctl("acl add allow all '#'")
    rig.ctl("acl add allow subscribe '$events/#'")
    rig.devices.start()
    wait_until("the limit raises its alarm", 30, has_alarm, every=0.3)
    rig.ctl("settings set cluster.sessions_max 10000")
    wait_until("the alarm ends", 30, lambda: not has_alarm(), every=0.3)
    for number in range(50):
        connect(rig.shipped.port, f"beyond-{number}").close()
    equal(rig.devices.disconnects, [])


def enable_chats(rig: Rig) -> None:
    rig.api("GET /users/ann/chats", status=409)
    rig.ctl("settings set cluster.chats true")
    rig.always("GET /users/ann/chats", column("chats", "topic"), [])
    equal(rig.devices.disconnects, [])


def add_node(rig: Rig) -> None:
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
    check(not awaited, f"{len(awaited)} of 40 presence events are lost")
    equal(rig.devices.disconnects, [])


def rebalance(rig: Rig) -> str:
    wait_until("the visitors have left", 30, lambda: sum(map(len, rig.clients().values())) == len(IDS))
    equal(rig.clients()["node4"], [])
    check(not rig.ctl("rebalance --dry-run")["balanced"] and not rig.devices.disconnects, "the dry run is wrong")
    rig.ctl("rebalance --yes")
    rig.devices.await_connected()
    rig.await_serving(rig.nodes)
    counts = [len(ids) for ids in rig.clients().values()]
    mean = len(IDS) / len(NAMES)
    check(all(abs(count - mean) <= mean / 10 for count in counts), f"the nodes have {counts} clients")
    return f"{counts} after {len(rig.devices.disconnects)} disconnects"


STEPS = {
    "one command raises a limit after its alarm, without a disconnect": raise_limit,
    "one command enables chats, without a disconnect": enable_chats,
    "a fourth node without the cluster's settings loses no event": add_node,
    "after a rebalance, all nodes are within a tenth of the mean": rebalance,
}
