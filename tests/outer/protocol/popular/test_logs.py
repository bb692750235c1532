"""A client that the broker disconnects leaves a line in the log at the default level, but cannot flood the log."""

import re
from contextlib import closing

import pytest

from clients import ANSWER_S, Paho
from kit.cluster import Cluster
from report import wait_until

pytestmark = pytest.mark.default

ATTEMPTS = 10
TOO_LARGE = re.compile(r"0x95|too ?large|max_packet_size", re.IGNORECASE)


def test_a_disconnect_for_an_oversized_message_is_logged(cluster: Cluster) -> None:
    """paho ignores the broker's Maximum Packet Size, and sends the message again after each reconnect."""
    node = cluster.nodes[1]
    for _ in range(ATTEMPTS):
        with closing(Paho(node.mqtt, 5, "camera-7")) as camera:
            camera.paho.publish("camera/picture", bytes(2 << 20), 1)
            camera.wait_end()

    def lines() -> list[str]:
        return [line for line in node.log.read_text().splitlines() if "camera-7" in line and "127.0.0.1" in line and TOO_LARGE.search(line)]

    wait_until("a log line with the client id, its address and the reason", ANSWER_S, lines)
    assert len(lines()) < ATTEMPTS, f"each of the {ATTEMPTS} attempts is logged"
    print(lines()[0])
