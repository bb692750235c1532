"""A TCP proxy in front of a server, which can make it fail."""

import contextlib
import socket
import threading

from kit.ports import free_ports

OPEN = "open"
# Connections are refused, and existing ones are reset.
DOWN = "down"
# Requests are held, and reach the receiver late: when the gate opens again.
STALLED = "stalled"
# The receiver handles a request, but the connection closes in place of the response.
LOSES_ANSWERS = "loses answers"


class Gate:
    def __init__(self, host, upstream_port):
        self.host, self.port, self.upstream_port = host, free_ports(1), upstream_port
        self.mode = DOWN
        self.sockets = set()
        self.changed = threading.Condition()

    def __enter__(self):
        self.set(OPEN)
        return self

    def __exit__(self, *_):
        self.set(DOWN)

    def set(self, mode):
        with self.changed:
            if mode == DOWN:
                for one in self.sockets:
                    shut_down(one)
            elif self.mode == DOWN:
                # The previous listener is closed by its thread.
                self.changed.wait_for(lambda: not self.sockets, 10)
                listener = socket.create_server((self.host, self.port))
                self.sockets.add(listener)
                spawn(self._accept, listener)
            self.mode = mode
            self.changed.notify_all()

    def connect(self, upstream):
        upstream.connect(("127.0.0.1", self.upstream_port))

    def relay(self, client, upstream):
        """Serves one connection. A subclass that knows the protocol replaces this."""
        spawn(self._relay_answers, upstream, client)
        while data := client.recv(1 << 16):
            self.hold_request()
            upstream.sendall(data)

    def hold_request(self):
        with self.changed:
            self.changed.wait_for(lambda: self.mode != STALLED)

    def _relay_answers(self, upstream, client):
        with contextlib.suppress(OSError):
            while (data := upstream.recv(1 << 16)) and self.mode != LOSES_ANSWERS:
                client.sendall(data)
        shut_down(client)

    def _accept(self, listener):
        with self._tracked(listener):
            while True:
                spawn(self._serve, listener.accept()[0])

    def _serve(self, client):
        with self._tracked(client), self._tracked(socket.socket()) as upstream:
            if self.mode != DOWN:
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                upstream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self.connect(upstream)
                self.relay(client, upstream)

    @contextlib.contextmanager
    def _tracked(self, one):
        """Closes the socket at the end, or at its first error."""
        with self.changed:
            self.sockets.add(one)
        try:
            with contextlib.suppress(OSError):
                yield one
        finally:
            with self.changed:
                shut_down(one)
                one.close()
                self.sockets.remove(one)
                self.changed.notify_all()


def shut_down(one):
    with contextlib.suppress(OSError):
        one.shutdown(socket.SHUT_RDWR)


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments, daemon=True).start()
