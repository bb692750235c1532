"""A TCP relay that stands for the network between a client and the broker."""

import contextlib
import socket
import time
from concurrent.futures import ThreadPoolExecutor

from kit.gate import DOWN, OPEN, Gate, shut_down
from packets import PUBLISH, split

SEGMENT_BYTES = 1400


class Link(Gate):
    """Relays connections from `port` to the broker.

    `bytes_per_s` limits the rate towards the client; set it to None to lift the limit. The client's first `burst` PUBLISH packets reach the broker
    together, as over a link with latency. On loopback, the acknowledgements could keep pace with them.
    """

    def __init__(self, broker_port: int, bytes_per_s: int | None = None, burst: int = 0) -> None:
        super().__init__("127.0.0.1", broker_port)
        self.bytes_per_s, self.burst = bytes_per_s, burst

    def cut(self) -> None:
        """Ends the current connections."""
        self.set(DOWN)
        self.set(OPEN)

    def connect(self, upstream: socket.socket) -> None:
        if self.bytes_per_s:
            # The link itself holds little, so a backlog stays with the broker.
            upstream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
        super().connect(upstream)

    def relay(self, client: socket.socket, upstream: socket.socket) -> None:
        held = b""
        with ThreadPoolExecutor(1) as pool:
            pool.submit(self._downstream, client, upstream)
            while data := client.recv(65536):
                held += data
                if self.burst and held[0] >> 4 == PUBLISH:
                    if len(split(held)[0]) < self.burst:
                        continue
                    self.burst = 0
                upstream.sendall(held)
                held = b""
            upstream.shutdown(socket.SHUT_WR)

    def _downstream(self, client: socket.socket, broker: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := broker.recv(SEGMENT_BYTES):
                if rate := self.bytes_per_s:
                    time.sleep(len(data) / rate)
                client.sendall(data)
        shut_down(client)
