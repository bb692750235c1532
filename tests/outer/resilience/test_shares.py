"""Share groups whose members die with their nodes. No message is lost, none of QoS 2 is repeated, and an ordered group keeps each topic's order."""

import contextlib
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import packets
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from kit.mqtt.decoding import Packet
from report import wait_until

pytestmark = pytest.mark.release

PATIENCE_S = 90


class Member:
    """A persistent session that passes its messages to `work` on a thread. It remembers its QoS 2 flows across connections."""

    def __init__(self, name: str, node: Node, work: Callable[[Packet], None], filters: dict[str, int], version: int = 5, properties: bytes = b"") -> None:
        self.name = name
        self.work = work
        self.version = version
        self.unreleased = set[int]()
        self.count = 0
        self._connect(node)
        for topic_filter, qos in filters.items():
            self.client.send(packets.subscribe([topic_filter], qos=qos, version=version, properties=properties))
            assert list(self.client.require(packets.SUBACK, PATIENCE_S).payload) == [qos]
        self._listen()

    def resume(self, node: Node) -> None:
        self._connect(node)
        self._listen()

    def break_off(self) -> None:
        """Closes the connection without a DISCONNECT."""
        self.is_listening = False
        self.thread.join()
        self.client.close()

    def _connect(self, node: Node) -> None:
        def is_accepted() -> bool:
            with contextlib.suppress(packets.Closed, TimeoutError):
                self.client = Client(node.mqtt, self.name, self.version, clean=False, keep_alive_s=0, properties=packets.session_expiry(3600))
                return True
            return False

        wait_until(f"{self.name} is accepted", PATIENCE_S, is_accepted, every=0.2)

    def _listen(self) -> None:
        def run() -> None:
            with contextlib.suppress(packets.Closed):
                while self.is_listening:
                    with contextlib.suppress(TimeoutError):
                        self._handle(self.client.receive(seconds=0.1))

        self.is_listening = True
        self.thread = threading.Thread(target=run, daemon=True)
        self.thread.start()

    def _handle(self, packet: Packet) -> None:
        if packet.kind == packets.DISCONNECT:
            return
        if packet.kind == packets.PUBREL:
            self.unreleased.discard(packet.packet_id)
        elif packet.qos == 1 or packet.packet_id not in self.unreleased:
            self.work(packet)
            self.count += 1
            if packet.qos == 2:
                self.unreleased.add(packet.packet_id)
        self.client.answer(packet)


@pytest.fixture
def cluster(magpie) -> Iterator[Cluster]:
    # The publishers do not retry, so their messages may wait for an election on a busy machine.
    with Cluster(magpie, settings={"session.publish_deadline": "60s"}) as cluster:
        yield cluster


def publish(node: Node, prefix: str, qos: int, numbers: range, pause_s: float = 0) -> list[bytes]:
    """Publishes to seven topics in turn. Returns the payloads, which begin with their QoS."""
    payloads = [f"{qos} {number}".encode() for number in numbers]
    with contextlib.closing(Client(node.mqtt, f"publisher-{qos}")) as client:
        for first in range(0, len(payloads), 10):
            window = dict(enumerate(payloads[first:first + 10], 1))
            client.send(b"".join(packets.publish(f"{prefix}/{(first + at) % 7}", payload, qos, at) for at, payload in window.items()))
            for _ in range(qos * len(window)):
                answer = client.receive(seconds=PATIENCE_S)
                assert answer.code < 0x80, answer
                if answer.kind == packets.PUBREC:
                    client.answer(answer)
            time.sleep(pause_s)
    return payloads


def expect_all(received: list[Packet], sent: list[bytes]) -> None:
    wait_until("all messages arrive", PATIENCE_S, lambda: {it.payload for it in received} >= set(sent), every=0.2)
    # A duplicate would arrive within this time.
    time.sleep(3)
    counts = Counter(it.payload for it in received)
    assert not [payload for payload, count in counts.items() if count > 1 and payload.startswith(b"2")]


def test_the_node_of_two_members_dies_under_load(cluster, random):
    first, doomed, third = cluster.nodes
    received = []
    filters = {"$share/workers/one/+": 1, "$share/workers/two/+": 2}
    members = [Member(f"worker-{number}", node, received.append, filters) for number, node in enumerate((first, doomed, third, doomed))]
    with ThreadPoolExecutor(2) as pool:
        publishers = [pool.submit(publish, first, prefix, qos, range(1500), 0.04) for prefix, qos in (("one", 1), ("two", 2))]
        time.sleep(random.uniform(2, 4))
        doomed.kill()
        assert 0 < len(received) < 3000, "the node has not died under load"
        members[1].break_off()
        members[3].break_off()
        members[1].resume(first)
        # The other member stays offline until its node is declared down.
        time.sleep(12)
        members[3].resume(third)
    expect_all(received, [payload for it in publishers for payload in it.result()])
    doomed.start()
    cluster.wait_ready()


def test_all_nodes_die_while_messages_are_queued_and_in_flight(cluster):
    first, second, third = cluster.nodes
    received = []
    members = [Member(f"worker-{node.name}", node, received.append, {"$share/all/all/+": 2}) for node in (first, second)]
    members[0].break_off()
    sent = publish(third, "all", 1, range(300)) + publish(third, "all", 2, range(150))
    members[1].break_off()
    sent += publish(third, "all", 2, range(150, 300))
    cluster.crash()
    members[0].resume(third)
    members[1].resume(second)
    expect_all(received, sent)


@pytest.mark.parametrize(("group", "properties", "versions"), [
    pytest.param("archive", packets.user_property("magpie-order", "topic"), (5, 5, 5), id="property"),
    pytest.param("archive;magpie-order=topic", b"", (5, 4, 4), id="name"),
])
def test_an_ordered_group_keeps_the_order_when_a_member_and_a_node_die(cluster, random, group, properties, versions):
    topics, rounds = 300, 20
    # The numbers of each topic, in the order of their first arrival.
    written = defaultdict(dict)

    def writing(pause_max_s: float) -> Callable[[Packet], None]:
        def write(message: Packet) -> None:
            time.sleep(random.uniform(0, pause_max_s))
            written[message.topic][int(message.payload)] = None

        return write

    def await_written(part: float) -> None:
        wait_until(f"{part:.0%} are written", PATIENCE_S, lambda: sum(map(len, list(written.values()))) >= part * topics * rounds)

    # The members differ in speed, and are slower than the publisher, so messages of one topic would wait at several of them.
    members = [
        Member(f"worker-{node.name}", node, writing(pause_max_s), {f"$share/{group}/chat/#": 1}, version, properties)
        for node, version, pause_max_s in zip(cluster.nodes, versions, (0.002, 0.004, 0.01))
    ]
    messages = [(f"chat/{topic}", str(number).encode()) for number in range(rounds) for topic in random.sample(range(topics), topics)]
    with contextlib.closing(Client(cluster.nodes[0].mqtt, "publisher", 4, keep_alive_s=0)) as publisher, ThreadPoolExecutor(1) as pool:
        publishing = pool.submit(publisher.publish_all, messages)
        await_written(0.25)
        members[1].break_off()
        await_written(0.5)
        cluster.nodes[2].kill()
        members[2].break_off()
        members[2].resume(cluster.nodes[1])
        publishing.result()
    await_written(1)
    assert not {topic: list(numbers) for topic, numbers in written.items() if list(numbers) != list(range(rounds))}
    assert all(member.count for member in members)
    cluster.nodes[2].start()
    cluster.wait_ready()
