"""A minimal HTTP server, for the receivers of sinks and for the mocks of other services."""

import contextlib
import json
import ssl
import threading
from collections.abc import Callable, Iterator
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# It gets a request and its body, on one of several threads. It returns a status and a value for a JSON body, or nothing to close the connection.
Answer = Callable[[BaseHTTPRequestHandler, bytes], tuple[int, object] | None]
NO_BODY = object()


def receiving(take: Callable[[bytes], int]) -> contextlib.AbstractContextManager[str]:
    """Yields its URL. `take` gets the body of each request, and returns the status."""
    return receiving_with_headers(lambda _, body: take(body))


def receiving_with_headers(take: Callable[[Message, bytes], int], tls: ssl.SSLContext | None = None) -> contextlib.AbstractContextManager[str]:
    return serving(lambda request, body: (take(request.headers, body), NO_BODY), tls)


@contextlib.contextmanager
def serving(answer: Answer, tls: ssl.SSLContext | None = None) -> Iterator[str]:
    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def handle(self) -> None:
            # A node may be killed during a request, or refuse a large response.
            with contextlib.suppress(ConnectionError):
                super().handle()

        def do_POST(self) -> None:
            length = int(self.headers["Content-Length"] or 0)
            if len(body := self.rfile.read(length)) < length or not (response := answer(self, body)):
                self.close_connection = True
                return
            status, value = response
            self.send_response(status)
            content = b"" if value is NO_BODY else json.dumps(value).encode()
            if content:
                self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_PUT = do_DELETE = do_POST

        def log_message(self, *_: object) -> None:
            pass

    class Server(ThreadingHTTPServer):
        request_queue_size = 256

    with Server(("127.0.0.1", 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}/"
        finally:
            server.shutdown()
