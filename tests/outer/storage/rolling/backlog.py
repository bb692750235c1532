"""Queued messages that leave the log for payload files at each stage of an upgrade."""

import packets
from kit.cluster import Cluster, Node
from kit.mqtt.blocking import Client
from report import check, wait_until

TOPIC = "backlog"
PHONES = ("early", "late")


class Backlog:
    def __init__(self, cluster: Cluster):
        self.cluster = cluster
        self.sent: list[bytes] = []

    def connect(self, node: Node, phone: str) -> Client:
        return Client(node.mqtt, f"backlog-{phone}", 4, clean=False)

    def start(self) -> None:
        for phone in PHONES:
            raw = self.connect(self.cluster.nodes[0], phone)
            raw.subscribe(TOPIC, qos=1)
            raw.close()
        self.add()

    def add(self) -> None:
        node = self.cluster.nodes[0]
        raw = Client(node.mqtt, "backlog-backend", 4)
        for _ in range(5):
            self.sent.append(b"queued %d" % len(self.sent))
            raw.publish(TOPIC, self.sent[-1])
        raw.close()
        # A batch of erasures trims every log.
        wait_until("the logs are trimmed", 60, lambda: node.api.attempt("POST", "/erasures/flush").status == 200)
        for it in self.cluster.nodes:
            filed = b"".join(file.read_bytes() for file in it.directory.glob("payloads/*"))
            check(self.sent[-1] in filed, f"the payload files of {it.name} have {len(filed)} bytes")

    def drain(self, node: Node, phone: str) -> None:
        raw = self.connect(node, phone)
        received = [raw.receive(packets.PUBLISH).payload for _ in self.sent]
        raw.close()
        check(received == self.sent, f"{node.name} delivered {received}")
