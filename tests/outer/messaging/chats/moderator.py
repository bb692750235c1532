"""The HTTP service of the publish check."""

import json
import threading
import time
from http.server import BaseHTTPRequestHandler
from typing import Any

TOKEN = "of the moderator"
TIMEOUT_S = 4


class Moderator:
    """Gives the scripted answers in turn, and then none at all."""

    def __init__(self) -> None:
        self.answers: list[Any] = []
        self.requests: list[Any] = []
        self.may_answer = threading.Event()
        self.may_answer.set()

    def answer(self, request: BaseHTTPRequestHandler, body: bytes) -> tuple[int, object] | None:
        self.requests.append({**json.loads(body), "authorization": request.headers["Authorization"]})
        if not self.answers:
            time.sleep(TIMEOUT_S + 1)
            return None
        self.may_answer.wait()
        return 200, self.answers.pop(0)
