"""Commands while a node is out of the load balancer: drained, frozen or dead."""

import os
import signal
from operator import itemgetter

import pytest

from administration.operations.devices import IDS
from administration.operations.rig import NAMES, PARTITIONS, Rig, column
from report import wait_until

pytestmark = pytest.mark.release


def test_a_drained_node_is_reached_and_undrain_never_reports_another(rig: Rig) -> None:
    assert rig.ctl("drain --node node1") == {"drained": "node1"}
    rig.await_serving(rig.nodes[1:])
    for _ in NAMES:
        rig.refuses("undrain", "undrain --node node1")
    # At a node's own address, the operator has chosen it.
    assert "node2 accepts clients" in rig.run("undrain", port=rig.nodes[1].http).stdout
    rig.refuses("drain --node node2", "node1 is draining")
    rig.always("status --node node1", itemgetter("draining", "clients"), (True, 0))
    assert column("nodes", "node")(rig.ctl("reload --all-nodes")) == NAMES
    assert rig.ctl("undrain --node node1") == {"undrained": "node1"}
    assert rig.nodes[0].is_ready(), "undrain returns before the node is ready"
    rig.await_serving(rig.nodes)
    rig.devices.await_connected()


def test_a_frozen_node_is_named_and_its_clients_are_not_reported_as_absent(rig: Rig) -> None:
    client = rig.clients()["node4"][0]
    rig.nodes[3].signal(signal.SIGSTOP)
    # On a busy machine, some threads keep running for a moment after the signal.
    os.waitid(os.P_PID, rig.nodes[3].process.pid, os.WSTOPPED)
    # The load balancer needs some seconds to notice, and these must precede the cluster's verdict.
    port = rig.nodes[1].http
    assert "node4 does not answer" in rig.api(f"GET /clients/{client}?nodes=all", status=503, port=port)["error"]
    assert column("missing", "node")(rig.api("GET /status?nodes=all", port=port)) == ["node4"]
    rig.await_serving(rig.nodes[:3])
    for command in ("status", "reload", "drain", "undrain"):
        rig.refuses(f"{command} --node node4", "node4 does not answer")


def test_a_dead_node_is_named_and_removed(rig: Rig) -> None:
    rig.nodes[3].kill()
    wait_until("node4 is down", 60, lambda: all("down" in column("nodes", "state")(rig.api("GET /nodes")) for _ in NAMES), every=0.5)
    rig.await_serving(rig.nodes[:3])
    rig.devices.await_connected()
    rig.refuses("reload --all-nodes", "node4 may not have reloaded")
    assert column("missing", "node")(rig.ctl("give-up-files --yes")) == ["node4"]
    rig.always("clients --all-nodes", column("clients", "id"), IDS)
    rig.always("status --all-nodes", column("groups", "leading"), [True] * (PARTITIONS + 1))
    rig.ctl("remove node4")
    rig.always("GET /nodes", column("nodes", "name"), NAMES[:3])
