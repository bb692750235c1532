"""A TCP relay that stands for the network between a client and the broker."""

import contextlib
import socket
import threading
import time

from packets import PUBLISH, split

SEGMENT_BYTES = 1400


class Link:
    """Relays connections from `port` to the broker.

    `bytes_per_s` limits the rate towards the client; set it to None to lift the limit. The client's first `burst` PUBLISH packets reach the broker
    together, as over a link with latency. On loopback, the acknowledgements could keep pace with them.
    """

    def __init__(self, broker_port: int, bytes_per_s: int | None = None, burst: int = 0) -> None:
        self.broker_port, self.bytes_per_s, self.burst = broker_port, bytes_per_s, burst
        self.sockets: list[socket.socket] = []
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self.listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self) -> None:
        """Ends the current connections."""
        while self.sockets:
            end(self.sockets.pop())

    def close(self) -> None:
        end(self.listener)
        self.cut()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, broker = self.listener.accept()[0], socket.socket()
                self.sockets += [client, broker]
                if self.bytes_per_s:
                    # The link itself holds little, so a backlog stays with the broker.
                    broker.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                    broker.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
                for side in (client, broker):
                    side.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                broker.connect(("127.0.0.1", self.broker_port))
                for direction in (self._upstream, self._downstream):
                    threading.Thread(target=direction, args=(client, broker), daemon=True).start()

    def _upstream(self, client: socket.socket, broker: socket.socket) -> None:
        held = b""
        with contextlib.suppress(OSError):
            while data := client.recv(65536):
                held += data
                if self.burst and held[0] >> 4 == PUBLISH:
                    if len(split(held)[0]) < self.burst:
                        continue
                    self.burst = 0
                broker.sendall(held)
                held = b""
            broker.shutdown(socket.SHUT_WR)

    def _downstream(self, client: socket.socket, broker: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := broker.recv(SEGMENT_BYTES):
                if rate := self.bytes_per_s:
                    time.sleep(len(data) / rate)
                client.sendall(data)
        end(client)


def end(connection: socket.socket) -> None:
    """Closing alone would not wake a thread that waits on the socket."""
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
    connection.close()
