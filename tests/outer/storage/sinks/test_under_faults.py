"""Two sinks under the durability suite's load and faults: PostgreSQL and Kafka get every acknowledged message, first in order."""

import contextlib
import itertools
import os
import threading
import time
from collections import namedtuple

import pytest

import disks
import durable_faults
from durable_oracle import Oracle
from durable_rig import Rig, told
from kit.cluster import STEADY, Cluster
from kit.gate import DOWN, LOSES_ANSWERS, OPEN, STALLED, Gate
from network import Network
from report import Failure, wait_until
from storage.sinks.kafka import KafkaGate, MockCluster
from storage.sinks.operator_commands import Operator, new_secret
from storage.sinks.postgres import ExampleReceiver, Postgres

pytestmark = pytest.mark.interfaces

SINKS = ("postgres", "kafka")
SHORT = ("kill -9 of the leader of most", "one isolated")
FAULTS = durable_faults.FAULTS | durable_faults.POWER_FAULTS
DRAINED_WITHIN_S = 90
# The fields that the oracle reads.
Delivery = namedtuple("Delivery", "mid topic qos payload dup", defaults=[False])


@pytest.fixture(scope="module")
def rig(magpie, long, random, seed):
    with Network() if os.geteuid() == 0 else contextlib.nullcontext() as network, contextlib.ExitStack() as stack:
        cluster = Cluster(magpie, 3, {} if long else STEADY, {"cluster.log_retain": "1s", "cluster.log_hold": "0s"}, network=network)
        stack.enter_context(cluster.keeping_home())
        own_disks = stack.enter_context(disks.Disks(cluster)) if long and not disks.why_not() else None
        rig = SinkRig(stack.enter_context(cluster), network, random, seed, own_disks)
        add_sinks(stack, rig)
        stack.callback(rig.stop)
        rig.start()
        yield rig


@pytest.mark.parametrize("name", [pytest.param(name, marks=() if name in SHORT else pytest.mark.long) for name in FAULTS])
def test_all_arrives_despite_a_fault_of_the_nodes(rig, long, name):
    """The receivers fail in one way after the other."""
    fault, cuts_network, _ = FAULTS[name]
    if cuts_network and not rig.network:
        pytest.skip("network namespaces need root")
    if name in durable_faults.POWER_FAULTS and not rig.disks:
        pytest.skip(disks.why_not())
    mode = dict(zip(FAULTS if long else SHORT, itertools.cycle((LOSES_ANSWERS, STALLED, OPEN, DOWN))))[name]
    print(f"receivers: {mode}")
    rig.trial(node_fault, fault, mode)


def test_all_arrives_after_the_database_has_stopped_and_the_receiver_was_killed(rig):
    rig.trial(database_fault)


@pytest.mark.long
@pytest.mark.parametrize("fault", [durable_faults.kill_all, durable_faults.wipe])
def test_all_arrives_when_the_receivers_return_after_the_log_was_trimmed(rig, fault):
    rig.trial(long_outage, fault)


def add_sinks(stack, rig):
    secret_file = rig.operator.file("sink.secret", new_secret())
    rig.postgres = stack.enter_context(Postgres())
    rig.receiver = stack.enter_context(ExampleReceiver(rig.postgres, secret_file))
    rig.kafka = stack.enter_context(MockCluster())
    # Nodes in namespaces reach this process at its address on their bridge.
    host = f"{rig.network.net}.254" if rig.network else "127.0.0.1"
    rig.gates = [stack.enter_context(Gate(host, rig.receiver.port)), stack.enter_context(KafkaGate(host, rig.kafka.port))]
    common = ("--filter", "t/#", "--timeout", "2s")
    rig.operator.sink("add", "postgres", *common, "--url", f"http://{host}:{rig.gates[0].port}/events", "--secret-file", secret_file, "--batch", 50)
    rig.operator.sink("add", "kafka", *common, "--url", rig.gates[1].url)


class SinkRig(Rig):
    """The durability suite's publishers and oracle, with the two sinks as the only subscribers."""

    def __init__(self, cluster, network, random, seed, own_disks):
        super().__init__(cluster, network, random, seed, own_disks)
        self.operator = Operator(cluster)
        self.subscribers, self.sleepers, self.mortals = [], [], []
        self.oracle = Oracle(lambda name, _at: f"the sink shows {self.operator.status(name)}")
        for name in SINKS:
            self.oracle.subscribe(name, ["t/#"])
        self.seen = {name: set() for name in SINKS}
        self.newest = {}  # (sink, topic) -> id
        self.records_read = self.duplicates = 0

    def trial(self, fault, *arguments):
        self.go_on()
        time.sleep(1)
        try:
            remark = fault(self, *arguments)
        finally:
            durable_faults.heal(self)
            self.set_gates(OPEN)
        self.stop_publishing()
        wait_until("the sinks have no lag", DRAINED_WITHIN_S, self._has_no_lag, every=0.3)
        # The lag is reported with a delay, and kcat may still be fetching. The oracle names what never arrives.
        with contextlib.suppress(Failure):
            wait_until("everything arrives", 20, self._has_everything, every=0.2)
        counts, wrong = self.oracle.judge()
        told(wrong)
        assert not wrong, f"{len(wrong)} violations"
        assert counts["acknowledged"] > 0, "nothing was acknowledged"
        for status in map(self.operator.status, SINKS):
            assert (status["dead_letters"], status["missed"], status["pause_reason"]) == (0, 0, None), f"unhealthy: {status}"
        self.spread()
        duplicates, self.duplicates = self.duplicates, 0
        print(f"{counts['acknowledged']} acknowledged, {counts['unknown']} unknown, {duplicates} duplicates in Kafka; {remark}")

    def set_gates(self, mode):
        for gate in self.gates:
            gate.set(mode)

    def stop_publishing(self):
        for one in self.publishers:
            one.publishing = False
        wait_until("all publishes are answered", DRAINED_WITHIN_S, lambda: self._check_clients() or not any(one.under_way for one in self.publishers))

    def wait_for_error(self, name, text=""):
        wait_until(f"{name} reports {text!r}", 30, lambda: (status := self.operator.status(name))["state"] == "retrying" and text in status["last_error"], every=0.2)

    def _has_no_lag(self):
        return all(status["complete"] and status["lag_messages"] == 0 for status in map(self.operator.status, SINKS))

    def _has_everything(self):
        self._read_postgres()
        self._read_kafka()
        return self.oracle.waiting() == 0

    def _read_postgres(self):
        # From the start, because a late transaction can commit a lower number.
        for message_id, topic, qos, text in self.postgres.query("SELECT id, topic, qos, data FROM messages ORDER BY arrival"):
            self._first_delivery("postgres", Delivery(message_id, topic, qos, text.encode()))

    def _read_kafka(self):
        records = self.kafka.records[self.records_read:]
        self.records_read += len(records)
        for record in records:
            headers = record["headers"]
            self.duplicates += headers["magpie-id"] in self.seen["kafka"]
            self._first_delivery("kafka", Delivery(headers["magpie-id"], record["key"], int(headers["magpie-qos"]), record["payload"].encode()))

    def _first_delivery(self, name, delivery):
        """The oracle checks the order of each publisher, and that no QoS 2 message has two ids. This adds the order of the whole topic."""
        if delivery.mid in self.seen[name]:
            return
        self.seen[name].add(delivery.mid)
        newest = self.newest.get((name, delivery.topic), "")
        if delivery.mid < newest:
            self.oracle.wrong.append(("order", f"{name}: {delivery.mid} came after {newest} on {delivery.topic}"))
        self.newest[name, delivery.topic] = max(newest, delivery.mid)
        self.oracle.received(name, delivery)


def node_fault(rig, fault, mode):
    rig.set_gates(mode)
    if mode != OPEN:
        for name in SINKS:
            rig.wait_for_error(name)
        # The receivers recover in the middle of the fault, so that old and new leaders both send.
        recovery = threading.Timer(rig.random.uniform(0.5, 3), rig.set_gates, [OPEN])
        recovery.start()
    try:
        return fault(rig).get("told", "")
    finally:
        if mode != OPEN:
            recovery.join()


def database_fault(rig):
    rig.postgres.stop()
    try:
        rig.wait_for_error("postgres")
    finally:
        rig.postgres.start()
    rig.receiver.kill()
    rig.receiver.start()
    return rig.operator.status("postgres")["last_error"]


def long_outage(rig, fault):
    rig.set_gates(DOWN)
    time.sleep(2)
    rig.stop_publishing()
    wait_until("the logs are trimmed", 60, lambda: messages_in_logs(rig.cluster) == 0, every=0.3)
    lags = [rig.operator.status(name)["lag_messages"] for name in SINKS]
    assert all(lags), f"the sinks lag by {lags} messages although their receivers are down"
    rig.go_on()
    fault(rig)
    return f"{lags[0]} messages were trimmed before they were sent"


def messages_in_logs(cluster):
    values = [value for node in cluster.nodes for series, value in node.api.metrics().items() if series.startswith("magpie_messages_young")]
    assert values, "no node reports magpie_messages_young"
    return sum(values)
