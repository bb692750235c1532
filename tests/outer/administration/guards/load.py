"""A QoS 1 publisher on each node, and a check that every message is acknowledged and delivered."""

import itertools
import threading
import time

from report import check, wait_until
from wire_client import PUBACK, PUBLISH, SUBACK, Lost, Wire

RUNS = itertools.count()


class Load:
    """Runs during a `with` block. No client may lose its connection, unless its node is in `restarting`: then it moves to the next node and retries."""

    def __init__(self, nodes):
        self.nodes, self.topic = nodes, f"load{next(RUNS)}"
        self.restarting = set()
        self.acknowledged = [[] for _ in self.nodes]
        self.received, self.failures = set(), []
        self.publishing = self.receiving = True

    def __enter__(self):
        subscriber = Wire(self.nodes[0], self.topic)
        subscriber.subscribe(f"{self.topic}/#", 1)
        subscriber.expect(SUBACK)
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

    def move(self, wire, lost):
        check(wire.node in self.restarting, f"{wire.client_id} lost {wire.node.name}: {lost}")
        wire.close()
        return Wire(self.nodes[(self.nodes.index(wire.node) + 1) % len(self.nodes)], wire.client_id, seconds=30)

    def publish(self, number):
        wire, done = Wire(self.nodes[number], f"{self.topic}-{number}"), self.acknowledged[number]
        while self.publishing:
            payload = f"{number} {len(done)}".encode()
            try:
                wire.publish(f"{self.topic}/{len(done) % 20}", payload, 1, 1)
                wire.expect(PUBACK, 30)
                done.append(payload)
            except Lost as lost:
                wire = self.move(wire, lost)
            time.sleep(0.005)
        wire.close()

    def receive(self, wire):
        while self.receiving:
            try:
                packet = wire.take(0.2)
                if packet.kind == PUBLISH:
                    self.received.add(packet.payload)
                    wire.acknowledge(PUBACK, packet.packet_id)
            except TimeoutError:
                continue
            except Lost as lost:
                wire = self.move(wire, lost)
        wire.close()
