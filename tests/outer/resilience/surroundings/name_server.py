"""Two DNS servers for a test's own network namespace. The first never answers, and the second resolves the names in `.test` to loopback."""

import contextlib
import socket
import socketserver
import threading
from collections.abc import Iterator

SILENT, SPEAKING = "127.0.0.2", "127.0.0.3"
RESOLV_CONF = f"nameserver {SILENT}\nnameserver {SPEAKING}\n"
# The types of questions and answers: an address of IPv4.
A = b"\x00\x01"


def answer(question):
    """Answers a query for the IPv4 address of a name in `.test` with 127.0.0.1, and any other query with no record."""
    end = question.index(b"\x00", 12) + 5
    asked = question[12:end]
    is_known = asked[-4:-2] == A and b"\x04test\x00" in asked
    records = b"\xc0\x0c" + A + b"\x00\x01" + (5).to_bytes(4, "big") + b"\x00\x04" + socket.inet_aton("127.0.0.1") if is_known else b""
    return question[:2] + b"\x81\x80\x00\x01" + (b"\x00\x01" if is_known else b"\x00\x00") + b"\x00" * 4 + asked + records


class Handler(socketserver.DatagramRequestHandler):
    def handle(self) -> None:
        self.wfile.write(answer(self.packet))


@contextlib.contextmanager
def running() -> Iterator[None]:
    with socket.socket(type=socket.SOCK_DGRAM) as silent, socketserver.UDPServer((SPEAKING, 53), Handler) as speaking:
        silent.bind((SILENT, 53))
        threading.Thread(target=speaking.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            speaking.shutdown()
