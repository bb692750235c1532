"""The messages between the nodes of an idle cluster."""

import time
from collections import Counter

import pytest

from kit.cluster import Cluster
from report import wait_until
from scale.costs.tap import Message, Tap, fields

pytestmark = pytest.mark.release

RECORDED_S = 4
# A ping with this much padding has a connection and a call of its own.
PADDED_BYTES = 10 << 10
# The numbers of `HeartbeatsRequest.heartbeats` and `Heartbeat.group`, which the control group omits.
HEARTBEATS = 1
GROUP = 1


def test_an_idle_cluster_calls_on_open_streams(magpie, record):
    cluster = Cluster(magpie)
    with Tap(cluster) as tap, cluster:
        wait_until("the nodes are in sync", 60, lambda: all(it.is_synced() for it in cluster.nodes))
        with tap.recording() as recorded:
            time.sleep(RECORDED_S)
    requests = [it for it in recorded if it.is_request and len(it.body) < PADDED_BYTES]
    methods = Counter(it.method.rpartition("/")[2] for it in requests)
    print(methods)
    for name in ("Ping", "Probe", "ControlIndex"):
        # On a busy machine, a node may try other routes, with a few pings of their own.
        record(f"idle: share of {name} calls outside a stream", methods[name] / (methods[name] + methods[f"Stream{name}"]), at_most=0.25)
    heartbeats = Counter(group for it in requests for group in groups_in(it))
    control = heartbeats.pop(0) + methods["Append"]
    # It has five rounds a second like any group, and one for the lease of each node.
    record("idle: heartbeats of the control group, for each of a partition", control / max(heartbeats.values()), at_most=2)


def groups_in(request: Message) -> list[int]:
    if not request.method.endswith("/StreamHeartbeats"):
        return []
    return [sum(fields(it)[GROUP]) for it in fields(request.body)[HEARTBEATS]]
