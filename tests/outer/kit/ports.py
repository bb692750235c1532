"""Ports on loopback for the nodes and the other programs of a test."""

import os
import random
import socket

from report import Failure


class Ports:
    """Hands out the ports of a range below those of outgoing connections.

    Each block follows the previous one, so a port is not handed out again before its program has bound it. Each process begins at a random place.
    """

    def __init__(self) -> None:
        self.first, self.last = (int(port) for port in os.environ.get("OUTER_PORTS", "20000-32000").split("-"))
        self.next = random.SystemRandom().randrange(self.first, self.last)

    def take(self, count: int) -> int:
        """Returns the first of `count` consecutive free ports."""
        for _ in range(200):
            base = self.next if self.next + count <= self.last else self.first
            self.next = base + count
            if all(map(is_free, range(base, base + count))):
                return base
        raise Failure(f"no {count} free ports in a row")


free_ports = Ports().take


def is_free(port: int) -> bool:
    with socket.socket() as tried:
        try:
            tried.bind(("127.0.0.1", port))
        except OSError:
            return False
        return True


def can_connect(port: int) -> bool:
    with socket.socket() as tried:
        return tried.connect_ex(("127.0.0.1", port)) == 0
