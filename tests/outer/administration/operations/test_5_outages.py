"""Commands while a node is out of the load balancer: drained, frozen or dead."""

import signal
from operator import itemgetter

from operations.devices import IDS
from operations.rig import NAMES, PARTITIONS, Rig, column, contains, equal
from report import check, wait_until


def drained(rig: Rig) -> None:
    equal(rig.ctl("drain --node node1"), {"drained": "node1"})
    rig.await_serving(rig.nodes[1:])
    for _ in NAMES:
        rig.refuses("undrain", "undrain --node node1")
    # At a node's own address, the operator has chosen it.
    contains(rig.run("undrain", port=rig.nodes[1].http).stdout, "node2 accepts clients")
    rig.refuses("drain --node node2", "node1 is draining")
    rig.always("status --node node1", itemgetter("draining", "clients"), (True, 0))
    equal(column("nodes", "node")(rig.ctl("reload --all-nodes")), NAMES)
    equal(rig.ctl("undrain --node node1"), {"undrained": "node1"})
    check(rig.nodes[0].is_ready(), "undrain returns before the node is ready")
    rig.await_serving(rig.nodes)
    rig.devices.await_connected()


def frozen(rig: Rig) -> None:
    client = rig.clients()["node4"][0]
    rig.nodes[3].signal(signal.SIGSTOP)
    # The load balancer needs some seconds to notice, and these must precede the cluster's verdict.
    port = rig.nodes[1].http
    contains(rig.api(f"GET /clients/{client}?nodes=all", status=503, port=port)["error"], "node4 does not answer")
    equal(column("missing", "node")(rig.api("GET /status?nodes=all", port=port)), ["node4"])
    rig.await_serving(rig.nodes[:3])
    for command in ("status", "reload", "drain", "undrain"):
        rig.refuses(f"{command} --node node4", "node4 does not answer")


def dead(rig: Rig) -> None:
    rig.nodes[3].kill()
    wait_until("node4 is down", 60, lambda: all("down" in column("nodes", "state")(rig.api("GET /nodes")) for _ in NAMES), every=0.5)
    rig.await_serving(rig.nodes[:3])
    rig.devices.await_connected()
    rig.refuses("reload --all-nodes", "node4 may not have reloaded")
    equal(column("missing", "node")(rig.ctl("give-up-files --yes")), ["node4"])
    rig.always("clients --all-nodes", column("clients", "id"), IDS)
    rig.always("status --all-nodes", column("groups", "leading"), [True] * (PARTITIONS + 1))
    rig.ctl("remove node4")
    rig.always("GET /nodes", column("nodes", "name"), NAMES[:3])


STEPS = {
    "a drained node is reached, and undrain never reports another": drained,
    "a frozen node is named, and its clients are not reported as absent": frozen,
    "a dead node is named, and removed": dead,
}
