"""A QoS 1 publisher on each node, and a check that every message is acknowledged and delivered."""

import itertools
import threading
import time

import packets
from kit.mqtt.blocking import Client
from report import check, wait_until

RUNS = itertools.count()


def connect(node, client_id):
    return Client(node.mqtt, client_id, version=4, clean=False)


class Load:
    """Runs during a `with` block. No client may lose its connection, unless its node is in `restarting`: then it moves to the next node and retries."""

    def __init__(self, nodes):
        self.nodes, self.topic = nodes, f"load{next(RUNS)}"
        self.restarting = set()
        self.acknowledged = [[] for _ in self.nodes]
        self.received, self.failures = set(), []
        self.publishing = self.receiving = True

    def __enter__(self):
        subscriber = connect(self.nodes[0], self.topic)
        subscriber.subscribe(f"{self.topic}/#", qos=1)
        self.subscriber = self.start(self.receive, subscriber)
        self.publishers = [self.start(self.publish, number) for number in range(len(self.nodes))]
        self.progress()
        return self

    def __exit__(self, kind, error, trace):
        self.publishing = False
        for thread in self.publishers:
            thread.join()
        try:
            check(not self.failures, "; ".join(self.failures))
            if not kind:
                wait_until("all messages delivered", 60, lambda: self.received.issuperset(itertools.chain(*self.acknowledged)))
        finally:
            self.receiving = False
            self.subscriber.join()

    def progress(self):
        """Waits until each publisher has 20 more acknowledgements, which covers all partitions."""
        goals = [len(done) + 20 for done in self.acknowledged]
        wait_until("publishers make progress", 60, lambda: self.failures or all(len(done) >= goal for done, goal in zip(self.acknowledged, goals, strict=True)))

    def summary(self):
        return f"{sum(map(len, self.acknowledged))} messages acknowledged and delivered, none failed"

    def start(self, work, argument):
        def run():
            try:
                work(argument)
            except Exception as error:  # noqa: BLE001 - reported by the main thread
                self.failures.append(f"{work.__name__}: {error!r}")

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def move(self, client, client_id, node, error):
        """Returns the next node, and a connection to it."""
        check(node in self.restarting, f"{client_id} lost {node.name}: {error!r}")
        client.close()
        following = self.nodes[(self.nodes.index(node) + 1) % len(self.nodes)]
        return following, connect(following, client_id)

    def publish(self, number):
        node = self.nodes[number]
        client_id = f"{self.topic}-{number}"
        client = connect(node, client_id)
        done = self.acknowledged[number]
        while self.publishing:
            payload = f"{number} {len(done)}".encode()
            try:
                client.send(packets.publish(f"{self.topic}/{len(done) % 20}", payload, 1, version=4))
                answer = client.receive(seconds=30)
                check(answer.kind == packets.PUBACK, f"{client_id} got {answer}")
                done.append(payload)
            except (packets.Closed, TimeoutError) as error:
                node, client = self.move(client, client_id, node, error)
            time.sleep(0.005)
        client.close()

    def receive(self, client):
        node = self.nodes[0]
        while self.receiving:
            try:
                packet = client.receive(packets.PUBLISH, 0.2)
                self.received.add(packet.payload)
                client.send(packets.acknowledge(packets.PUBACK, packet.packet_id))
            except TimeoutError:
                continue
            except packets.Closed as error:
                node, client = self.move(client, self.topic, node, error)
        client.close()
