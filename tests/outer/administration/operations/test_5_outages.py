"""Commands while a node is out of the load balancer: drained, frozen or dead."""

import os
import signal
from operator import itemgetter

import pytest

from administration.operations.devices import IDS
from administration.operations.operator import NAMES, PARTITIONS, Operator, column
from report import wait_until

pytestmark = pytest.mark.release


def test_a_drained_node_is_reached_and_undrain_never_reports_another(operator: Operator) -> None:
    assert operator.ctl("drain --node node1") == {"drained": "node1"}
    operator.await_serving(operator.nodes[1:])
    for _ in NAMES:
        operator.refuses("undrain", "undrain --node node1")
    # At a node's own address, the operator has chosen it.
    assert "node2 accepts clients" in operator.run("undrain", port=operator.nodes[1].http).stdout
    operator.refuses("drain --node node2", "node1 is draining")
    operator.always("status --node node1", itemgetter("draining", "clients"), (True, 0))
    assert column("nodes", "node")(operator.ctl("reload --all-nodes")) == NAMES
    assert operator.ctl("undrain --node node1") == {"undrained": "node1"}
    assert operator.nodes[0].is_ready(), "undrain returns before the node is ready"
    operator.await_serving(operator.nodes)
    operator.devices.await_connected()


def test_a_frozen_node_is_named_and_its_clients_are_not_reported_as_absent(operator: Operator) -> None:
    client = operator.clients()["node4"][0]
    operator.nodes[3].signal(signal.SIGSTOP)
    # On a busy machine, some threads keep running for a moment after the signal.
    os.waitid(os.P_PID, operator.nodes[3].process.pid, os.WSTOPPED)
    # The load balancer needs some seconds to notice, and these must precede the cluster's verdict.
    port = operator.nodes[1].http
    assert "node4 does not answer" in operator.api(f"GET /clients/{client}?nodes=all", status=503, port=port)["error"]
    assert column("missing", "node")(operator.api("GET /status?nodes=all", port=port)) == ["node4"]
    operator.await_serving(operator.nodes[:3])
    for command in ("status", "reload", "drain", "undrain"):
        operator.refuses(f"{command} --node node4", "node4 does not answer")


def test_a_dead_node_is_named_and_removed(operator: Operator) -> None:
    operator.nodes[3].kill()
    wait_until("node4 is down", 60, lambda: all("down" in column("nodes", "state")(operator.api("GET /nodes")) for _ in NAMES), every=0.5)
    operator.await_serving(operator.nodes[:3])
    operator.devices.await_connected()
    operator.refuses("reload --all-nodes", "node4 may not have reloaded")
    operator.refuses("give-up-files --yes", "incomplete: node4")
    operator.always("clients --all-nodes", column("clients", "id"), IDS)
    operator.always("status --all-nodes", column("groups", "leading"), [True] * (PARTITIONS + 1))
    operator.ctl("remove node4")
    operator.always("GET /nodes", column("nodes", "name"), NAMES[:3])
