"""The HTTP service of the publish check."""

import http.server
import json
import threading
import time
from typing import Any

TOKEN = "of the moderator"
TIMEOUT_S = 4


class Moderator(http.server.ThreadingHTTPServer):
    """Gives the scripted answers in turn, and then none at all."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.answers: list[Any] = []
        self.requests: list[Any] = []
        self.may_answer = threading.Event()
        self.may_answer.set()

    def handle_error(self, *_: Any) -> None:
        """A node closes the connection on a huge answer."""


class Handler(http.server.BaseHTTPRequestHandler):
    server: Moderator

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append({**request, "authorization": self.headers["Authorization"]})
        if not self.server.answers:
            return time.sleep(TIMEOUT_S + 1)
        self.server.may_answer.wait()
        body = json.dumps(self.server.answers.pop(0)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass
