"""A client that the broker disconnects leaves a line in the log at the default level, but cannot flood the log."""

import re
from contextlib import closing

from clients import ANSWER_S, Paho
from nodes import Cluster, Node
from report import check, wait_until

ATTEMPTS = 10
TOO_LARGE = re.compile(r"0x95|too ?large|max_packet_size", re.IGNORECASE)


def lines_with(node: Node, *texts: str) -> list[str]:
    return [line for line in node.log.read_text().splitlines() if all(text in line for text in texts)]


def oversized_message(cluster: Cluster) -> str:
    """paho ignores the broker's Maximum Packet Size, and sends the message again after each reconnect."""
    node = cluster.nodes[1]
    for _ in range(ATTEMPTS):
        with closing(Paho(node.mqtt, 5, "camera-7")) as camera:
            camera.paho.publish("camera/picture", bytes(2 << 20), 1)
            camera.wait_end()

    def lines() -> list[str]:
        return [line for line in lines_with(node, "camera-7", "127.0.0.1") if TOO_LARGE.search(line)]

    wait_until("a log line with the client id, its address and the reason", ANSWER_S, lines)
    check(len(lines()) < ATTEMPTS, f"each of the {ATTEMPTS} attempts is logged")
    return lines()[0]


MAGPIE_ONLY = {"log: paho is disconnected for an oversized message": oversized_message}
