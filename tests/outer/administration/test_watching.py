"""The latency histograms and the stream of the topic tree, on three nodes. The suite `dashboard` tests their pages."""

import contextlib
import json
import re
import signal
import time
from base64 import b64decode
from collections import Counter
from http.client import HTTPConnection
from urllib.parse import urlencode

import pytest
from scramp import ScramClient

import packets
from kit.cluster import CALM, Cluster
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.default

PUBLISH, CONNECT = "magpie_publish_duration_seconds", "magpie_connect_duration_seconds"
AUTH = 15
FORGED = packets.user_property("magpie-id", "mine")


@pytest.fixture(scope="module")
def nodes(magpie):
    with Cluster(magpie, defaults=CALM) as cluster:
        yield cluster.nodes


@contextlib.contextmanager
def measuring(node, name):
    """Yields a dictionary, which gets the growth of a histogram's count and sum at the end of the block."""
    before = node.api.metrics()
    growth = {}
    yield growth
    after = node.api.metrics()
    growth |= {part: after[f"{name}_{part}"] - before[f"{name}_{part}"] for part in ("count", "sum")}
    buckets = [value for series, value in after.items() if series.startswith(f"{name}_bucket")]
    assert buckets == sorted(buckets) and buckets[-1] == after[f"{name}_count"], f"the buckets are {buckets}"


def connect(node, name, **options):
    return contextlib.closing(Client(node.mqtt, name, **options))


def test_every_acknowledgement_is_counted_once(nodes):
    node = nodes[0]
    with measuring(node, CONNECT) as connects, measuring(node, PUBLISH) as publishes:
        with pytest.raises(packets.Closed):
            Client(node.mqtt, "", 4, clean=False)
        with connect(node, "counted") as client:
            assert client.publish("counted", b"", FORGED).code >= 0x80, "the first message is refused before it is published"
            client.send(packets.publish("counted", b"") * 50)
            client.publish_all((f"counted/{number}", b"") for number in range(250))
            for is_duplicate in (False, True):
                client.send(packets.publish("counted", b"", 2, dup=is_duplicate))
                client.receive(packets.PUBREC)
    assert (connects["count"], publishes["count"]) == (1, 253)
    assert connects["sum"] > 0
    shown = {it["name"]: it for it in nodes[1].api.get("/latency")["nodes"]}
    assert shown["node1"]["publish"]["count"] == 253 and shown["node1"]["publish"]["p50_s"] > 0
    assert shown["node3"]["publish"] == {"count": 0, "p50_s": None, "p99_s": None}


def test_the_wait_for_a_quorum_counts(nodes):
    node, *others = nodes
    with connect(node, "waiting") as client, measuring(node, PUBLISH) as publishes:
        received = node.api.metric("magpie_messages_received_total")
        try:
            for other in others:
                other.signal(signal.SIGSTOP)
            sent_at = time.monotonic()
            client.send(packets.publish("waiting", b"", 1))
            wait_until("the message is read", 30, lambda: node.api.metric("magpie_messages_received_total") > received)
            time.sleep(0.3)
        finally:
            for other in others:
                other.signal(signal.SIGCONT)
        client.receive(packets.PUBACK)
        waited = time.monotonic() - sent_at
    assert publishes["count"] == 1 and 0.3 <= publishes["sum"] <= waited


def test_the_time_that_a_client_is_throttled_does_not_count(nodes):
    """The bound follows from the client's own waits, so it holds on a machine of any speed."""
    rate, messages = 20, 60
    nodes[0].ctl("user", "add", "throttled", stdin="secret\n")
    nodes[0].ctl("user", "limits", "throttled", "--publish-rate", rate)
    with connect(nodes[0], "throttled", username="throttled", password="secret") as client, measuring(nodes[0], PUBLISH) as publishes:
        sent_at = time.monotonic()
        client.send(b"".join(packets.publish("throttled", b"", 1, number + 1) for number in range(messages)))
        unthrottled = 0
        for number in range(messages):
            client.receive(packets.PUBACK)
            # The burst is one second, and the message that exceeds it is still read.
            unthrottled += time.monotonic() - sent_at - max(0, number - rate - 1) / rate
    assert publishes["count"] == messages and publishes["sum"] <= unthrottled


def test_the_time_that_a_client_takes_for_a_challenge_does_not_count(nodes):
    def properties(data):
        return b"\x15" + packets.text("SCRAM-SHA-256") + b"\x16" + packets.text(data)

    nodes[0].ctl("user", "add", "hesitant", "--scram", stdin="secret\n")
    scram = ScramClient(["SCRAM-SHA-256"], "hesitant", "secret")
    first = packets.connect("hesitant", properties=properties(scram.get_client_first()))
    with measuring(nodes[0], CONNECT) as connects, contextlib.closing(packets.Raw(nodes[0].mqtt, first)) as client:
        scram.set_server_first(re.search(rb"r=.*,i=\d+", client.expect(AUTH))[0].decode())
        answer = packets.packet(AUTH, b"\x18" + packets.with_properties(5, properties(scram.get_client_final())))
        time.sleep(0.3)
        answered_at = time.monotonic()
        client.send(answer)
        assert client.expect(packets.CONNACK)[1] == 0
        waited = time.monotonic() - answered_at
    assert connects["count"] == 1 and connects["sum"] <= waited


class Tree:
    """A stream of `GET /topic-tree`, and the sum of its lines."""

    def __init__(self, node, topic_filter):
        self.connection = HTTPConnection(node.host, node.http, 30)
        self.connection.request("GET", f"/api/v1/topic-tree?{urlencode({'filter': topic_filter})}", headers={"Authorization": f"Bearer {node.token}"})
        self.response = self.connection.getresponse()
        self.first = json.loads(self.response.readline())
        self.latest, self.counts, self.omitted = {}, Counter(), 0

    def read(self, messages):
        """Reads until that many messages are counted or omitted, and then one more line, which would have a duplicate. Returns that line."""
        while True:
            is_complete = self.counts.total() + self.omitted >= messages
            line = json.loads(self.response.readline())
            self.omitted += line["omitted"]
            for sample in line["topics"]:
                self.latest[sample["topic"]] = b64decode(sample["payload_base64"])
                self.counts[sample["topic"]] += sample["messages"]
            if is_complete:
                return line

    def close(self):
        self.connection.close()


def test_the_tree_has_each_published_message_of_the_cluster_once(nodes):
    nodes[1].api.publish("tree/kept", "from before", retain=True)
    with contextlib.closing(Tree(nodes[0], "tree/#")) as tree, connect(nodes[2], "subscriber") as subscriber:
        assert [(it["topic"], it["messages"], b64decode(it["payload_base64"])) for it in tree.first["topics"]] == [("tree/kept", 0, b"from before")]
        subscriber.subscribe("tree/direct", "tree/replicated")
        for node in nodes:
            with connect(node, node.name, will=(f"tree/will/{node.name}", b"offline", 0, False)) as client:
                client.send(packets.publish("tree/direct", b"d", retain=True) * 5 + packets.publish("other", b""))
                client.publish_all([("tree/replicated", node.name.encode())] * 7)
                assert client.publish("tree/refused", b"", FORGED).code >= 0x80
        for _ in range(2):
            nodes[1].api.publish("tree/http", "é" * 100_000, key="retried")
        wills = {f"tree/will/{node.name}": 1 for node in nodes}
        assert tree.read(40)["missing"] == []
    assert (tree.counts, tree.omitted) == ({"tree/direct": 15, "tree/replicated": 21, "tree/http": 1} | wills, 0)
    assert tree.latest == {"tree/direct": b"d", "tree/replicated": b"node3", "tree/http": ("é" * 256).encode()} | dict.fromkeys(wills, b"offline")
    audited = nodes[0].await_log("topic_tree")
    assert len(audited) == 1 and "tree/#" in audited[0], f"the audit log has {audited}"


def test_the_tree_counts_the_messages_that_it_omits(nodes):
    with connect(nodes[1], "many") as client:
        client.publish_all([("many/" + "x" * 600, b"")])
        nodes[1].api.call("POST", "/publish", {"messages": [{"topic": f"many/{number}", "payload": "x", "retain": True} for number in range(1000)]})
        nodes[1].api.publish("many/more", retain=True)
        with contextlib.closing(Tree(nodes[0], "many/#")) as tree:
            assert len(tree.first["topics"]) <= 1000 and tree.first["omitted"] > 0
            client.send(b"".join(packets.publish(f"many/{number}", b"") for number in [*range(5000), "x" * 600]))
            tree.read(5001)
    assert tree.counts.total() + tree.omitted == 5001 and tree.omitted > 0


def test_a_ninth_tree_is_refused_until_one_is_closed(nodes):
    def opens():
        tree = stack.enter_context(contextlib.closing(Tree(nodes[0], "none")))
        if tree.response.status == 200 and not tree.first["missing"]:
            trees.append(tree)
        else:
            tree.close()
        return tree in trees

    trees = []
    with contextlib.ExitStack() as stack:
        for _ in range(8):
            wait_until("the trees of earlier tests have ended", 30, opens, every=0.5)
        assert "too many topic trees are open" in nodes[1].api.call("GET", "/topic-tree?filter=none", status=503)["error"]
        trees[0].close()
        wait_until("another tree opens", 30, opens, every=0.5)
