"""Edge brokers with the bridge of docs/guides/bridges.md, in both directions and both MQTT versions, and a sink that bridges to one of them."""

import contextlib
import re
import time
from collections import Counter

import pytest

from clients import ANSWER_S, Paho
from kit import manual
from kit.cluster import CALM, Cluster, free_ports
from kit.gate import DOWN, OPEN, Gate
from kit.mosquitto import mosquitto
from protocol.bridges import migration
from report import wait_until
from storage.sinks.operator_commands import Operator

pytestmark = [pytest.mark.default, pytest.mark.story]

QOS = (0, 1, 2)
# Until a subscription of QoS 0 is known on the other nodes, also of a machine that is busy.
ROUTES_KNOWN_S = 3.0
# A reading that meets the guide's condition.
HOT = '{"temperature": 31}'


class Site:
    """Three nodes, the ports of the edges by their names, and the clients that the tests hand on to each other."""

    def __init__(self, cluster, stack):
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.stack = stack
        self.edges = {}
        self.readers = {}
        self.writers = {}
        self.states = self.client(self.nodes[2].mqtt, "$SYS/broker/connection/+/state")

    def add_edge(self, name, version, nodes):
        """Starts a Mosquitto whose bridge connects to the first of the nodes, and to the next ones when that is gone."""
        addresses = " ".join(f"127.0.0.1:{node.mqtt}" for node in nodes)
        shown = manual.blocks("guides/bridges.md", "conf")[0].replace("edge-7", name)
        settings, replaced = re.subn(r"^addresses .*$", f"addresses {addresses}", shown, flags=re.MULTILINE)
        assert replaced == 1, shown
        # By default, Mosquitto waits 5 to 30 s before it reconnects.
        settings += f"restart_timeout 1\nbridge_protocol_version {version}\n"
        self.edges[name] = free_ports(1)
        self.stack.enter_context(mosquitto(self.cluster.home, self.edges[name], settings))

    def client(self, port, *filters):
        client = self.stack.enter_context(contextlib.closing(Paho(port, 5)))
        if filters:
            client.subscribe(*[(name, 2) for name in filters])
        return client

    def await_state(self, name, state):
        (message,) = self.states.take(1)
        assert (message.topic, message.payload) == (f"$SYS/broker/connection/{name}/state", state)


@pytest.fixture(scope="module")
def site(magpie):
    with Cluster(magpie, defaults=CALM) as cluster, contextlib.ExitStack() as stack:
        yield Site(cluster, stack)


@pytest.fixture
def outbound(site):
    """Yields the gate through which the sink `outbound` sends `out/#` to an edge, with the guide's condition."""
    operator = Operator(site.cluster)
    (condition,) = re.findall(r"--where '(.*)'", "".join(manual.blocks("guides/bridges.md", "sh")))
    with Gate("127.0.0.1", site.edges["edge-4"]) as gate:
        operator.sink("add", "outbound", "--filter", "out/#", "--url", f"mqtt://127.0.0.1:{gate.port}", "--where", condition)
        yield gate
        operator.sink("remove", "outbound")


def test_bridges_of_both_versions_connect_and_report_their_state(site):
    """A subscriber on any node receives the state."""
    for name, version, first in (("edge-4", "mqttv311", 0), ("edge-5", "mqttv50", 1)):
        site.add_edge(name, version, site.nodes[first:] + site.nodes[:first])
        site.await_state(name, b"1")
    late = site.client(site.nodes[0].mqtt, "$SYS/broker/connection/#")
    told = sorted((m.topic.split("/")[3], m.payload, m.retain) for m in late.take(2))
    assert told == [("edge-4", b"1", True), ("edge-5", b"1", True)], f"the states are {told}"


def test_messages_cross_both_ways_at_each_qos_without_loops(site):
    """Each message reaches each reader exactly once."""
    places = {node.name: node.mqtt for node in site.nodes} | site.edges
    site.readers = {name: site.client(port, "shared/#") for name, port in places.items()}
    site.writers = {name: site.client(port) for name, port in places.items()}
    time.sleep(ROUTES_KNOWN_S)
    expected = Counter()
    for name, writer in site.writers.items():
        sent = []
        for qos in QOS:
            for number in range(20):
                payload = f"{name} {qos} {number}".encode()
                sent.append(writer.send(f"shared/{name}", payload, qos))
                expected[payload, qos] += 1
        for mid in sent:
            writer.outcome(mid)
    for name, reader in site.readers.items():
        with reader.changed:
            reader.changed.wait_for(lambda reader=reader: len(reader.all) >= sum(expected.values()), ANSWER_S)
    for name, reader in site.readers.items():
        got = Counter((m.payload, m.qos) for m in reader.settle(0.5))
        assert got == expected, f"{name}: missing {list(expected - got)[:3]}, extra {list(got - expected)[:3]}"
    print(f"{sum(expected.values())} messages to {len(site.readers)} readers")


def test_a_topic_crosses_one_way_only_and_with_a_prefix(site):
    node = site.client(site.nodes[2].mqtt, "sensors/#", "commands/#")
    for edge, port in site.edges.items():
        there = site.client(port, "sensors/#", "commands/#")
        there.publish("sensors/door", b"open", 1)
        node.publish(f"edges/{edge}/commands/door", b"close", 2)
        node.publish("sensors/cellar", b"not for the edge", 1)
        there.publish("commands/cellar", b"not for the cluster", 1)
        got = sorted((m.topic, m.payload) for m in there.take(3) + there.settle(0.3))
        assert got == [("commands/cellar", b"not for the cluster"), ("commands/door", b"close"), ("sensors/door", b"open")], f"{edge} got {got}"
        got = sorted((m.topic, m.payload) for m in node.take(2) + node.settle(0.3))
        assert got == [("sensors/cellar", b"not for the edge"), ("sensors/door", b"open")], f"from {edge} came {got}"


def test_retained_messages_cross_and_are_cleared(site):
    for place, writer in site.writers.items():
        for payload in (b"kept", b""):
            writer.publish(f"shared/kept/{place}", payload, 1, retain=True)
            for name, reader in site.readers.items():
                (message,) = reader.take(1)
                assert message.payload == payload, f"{name} got {message}"
            for name, port in (("node3", site.nodes[2].mqtt), *site.edges.items()):
                late = site.client(port, f"shared/kept/{place}")
                came = [(m.payload, m.retain) for m in (late.take(1) if payload else late.settle(0.2))]
                assert came == ([(b"kept", True)] if payload else []), f"{name}, from {place}: {came}"


def test_ctl_retained_clear_crosses_a_sink_with_the_condition_of_the_guide(site, outbound):
    node = site.nodes[1]
    there = site.client(site.edges["edge-4"], "out/kept/+")
    for topic, payload in (("out/kept/a", '{"temperature": 30}'), ("out/kept/a", HOT), ("out/kept/b", HOT)):
        node.api.publish(topic, payload, retain=True)
    assert sorted((it.topic, it.payload.decode()) for it in there.take(2)) == [("out/kept/a", HOT), ("out/kept/b", HOT)]
    node.ctl("retained", "clear", "out/kept/a")
    assert [(it.topic, it.payload) for it in there.take(1)] == [("out/kept/a", b"")]
    assert [it["topic"] for it in node.api.get("/retained", filter="out/kept/+")["messages"]] == ["out/kept/b"]
    # Mosquitto would send the retained message of the first filter first.
    late = site.client(site.edges["edge-4"], "out/kept/a", "out/kept/b")
    assert [(it.topic, it.retain) for it in late.take(1)] == [("out/kept/b", True)]


def test_a_sink_counts_the_messages_that_expire_while_its_receiver_is_down(site, outbound):
    operator, api = Operator(site.cluster), site.nodes[1].api
    there = site.client(site.edges["edge-4"], "out/reading")
    outbound.set(DOWN)
    api.call("POST", "/publish", {"messages": [{"topic": "out/reading", "payload": HOT, "qos": 1, "expiry_s": 1}] * 10})
    wait_until("the expired messages are counted", ANSWER_S, lambda: operator.status("outbound")["expired"] >= 10, every=0.2)
    outbound.set(OPEN)
    api.publish("out/reading", lasting := '{"temperature": 32}')
    assert [it.payload.decode() for it in there.take(1)] == [lasting]
    wait_until("the delivery is counted", ANSWER_S, lambda: operator.status("outbound")["delivered"], every=0.1)
    status = operator.status("outbound")
    assert [status[it] for it in ("expired", "delivered", "filtered", "dead_letters")] == [10, 1, 0, 0], status
    assert "outbound has left out 10 messages that expired" in operator.sink("list")


def test_the_guide_to_moving_from_mosquitto_works(site, tmp_path):
    migration.move(tmp_path, site.nodes[2])


def test_no_message_is_lost_when_the_node_of_a_bridge_restarts(site):
    """The bridge moves to another node. The messages that either side publishes meanwhile arrive exactly once."""
    node = site.nodes[0]
    site.readers.pop("node1").close()
    site.writers.pop("node1").close()
    node.stop()
    for name, writer in site.writers.items():
        for qos in (1, 2):
            writer.publish(f"shared/{name}", f"{name} {qos} meanwhile".encode(), qos)
    site.await_state("edge-4", b"0")
    site.await_state("edge-4", b"1")
    node.start()
    expected = sorted(f"{name} {qos} meanwhile".encode() for name in site.writers for qos in (1, 2))
    for name, reader in site.readers.items():
        got = sorted(m.payload for m in reader.take(len(expected)) + reader.settle(0.5))
        assert got == expected, f"{name}: {got}"


def test_all_of_1500_retained_messages_cross(site):
    """An edge that could not connect has more retained messages than Mosquitto queues by default."""
    node = site.nodes[0]
    reader = site.client(site.nodes[2].mqtt)
    reader.subscribe(("sensors/many/#", 1))
    site.cluster.wait_ready()
    node.stop()
    site.add_edge("edge-late", "mqttv311", [node])
    values = migration.retain_many(site.edges["edge-late"], "sensors/many")
    node.start()
    site.cluster.wait_ready()
    wait_until("all retained messages have crossed", 3 * ANSWER_S, lambda: {it.topic for it in reader.all} == set(values))
