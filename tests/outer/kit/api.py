"""The HTTP client of the suites, and the routes of the API that several suites use."""

import contextlib
import json
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException, HTTPMessage
from typing import Any
from urllib.parse import quote, urlencode

from report import check

Json = dict[str, Any]


@dataclass(frozen=True)
class Response:
    # The status is 0 if the server did not answer, and the body is then the error.
    status: int
    body: bytes
    headers: HTTPMessage

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def json(self) -> Any:
        return json.loads(self.body or "null")


@dataclass(frozen=True)
class Http:
    """A client of any HTTP server. `dataclasses.replace` gives one with another token, port or time limit."""

    host: str
    port: int
    token: str | None = None
    seconds: float = 60
    source_address: str | None = None

    def request(self, method: str, target: str, body: Any = None, headers: dict[str, str] | None = None) -> Response:
        """Sends the body as JSON, unless it is `bytes`."""
        sent = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        if body is not None and not isinstance(body, bytes):
            body = json.dumps(body).encode()
            sent["Content-Type"] = "application/json"
        source = (self.source_address, 0) if self.source_address else None
        try:
            with contextlib.closing(HTTPConnection(self.host, self.port, self.seconds, source)) as connection:
                connection.request(method, target, body, sent | (headers or {}))
                response = connection.getresponse()
                return Response(response.status, response.read(), response.headers)
        except (OSError, HTTPException) as error:
            return Response(0, repr(error).encode(), HTTPMessage())


class Api(Http):
    """A client of a node's API. Routes are relative to `/api/v1`."""

    def attempt(self, method: str, route: str, body: Any = None, headers: dict[str, str] | None = None) -> Response:
        return self.request(method, f"/api/v1{route}", body, headers)

    def call(self, method: str, route: str, body: Any = None, status: int = 200, headers: dict[str, str] | None = None) -> Any:
        """Fails unless the response has that status, and returns its JSON."""
        response = self.attempt(method, route, body, headers)
        check(response.status == status, f"{method} {route} gets {response.status}, and not {status}: {response.text[:1000]}")
        return response.json

    def get(self, route: str, **query: object) -> Any:
        return self.call("GET", f"{route}?{urlencode(query)}" if query else route)

    def pages(self, route: str, cursor: str = "after", **query: object) -> Iterator[Json]:
        """Follows `next`, which it passes as the parameter `cursor`."""
        yield (page := self.get(route, **query))
        query.pop("from", None)
        while page["next"]:
            yield (page := self.get(route, **query | {cursor: page["next"]}))

    def alarms(self) -> list[Json]:
        return self.get("/alarms")["alarms"]

    def publish(self, topic: str, payload: str = "x", **fields: Any) -> str:
        """Publishes at QoS 1, and returns the message id."""
        return self.call("POST", "/publish", {"topic": topic, "payload": payload, "qos": 1, **fields})["id"]

    def keep_history(self, topic_filter: str = "chat/#", for_s: int = 90 * 86_400, bytes_max: int = 50 << 30, **fields: Any) -> None:
        self.call("PUT", path("history-rules", topic_filter), {"for_s": for_s, "bytes_max": bytes_max, **fields})

    def messages(self, topic: str, **query: object) -> Json:
        """Returns one page of a topic's history."""
        return self.get(path("messages", topic), **query)

    def join(self, memberships: Iterable[tuple[str, str]], **options: Any) -> None:
        """Adds each user to a filter, by default with the permission to publish."""
        changes = [{"user": user, "filter": chat, "publish": True, **options} for user, chat in memberships]
        for at in range(0, len(changes), 1000):
            self.call("POST", "/memberships", {"add": changes[at:at + 1000]})

    def leave(self, memberships: Iterable[tuple[str, str]]) -> None:
        self.call("POST", "/memberships", {"remove": [{"user": user, "filter": chat} for user, chat in memberships]})

    def chats(self, user: str, **query: object) -> Json:
        """Returns one page of a user's chat list."""
        return self.get(path("users", user, "chats"), **query)

    def metrics(self) -> dict[str, float]:
        """Returns the value of each series, by its name and labels."""
        response = self.request("GET", "/metrics")
        check(response.status == 200, f"/metrics gets {response.status}: {response.text[:1000]}")
        return {series: float(value) for series, value in re.findall(r"^([^#\s].*) (\S+)$", response.text, re.MULTILINE)}

    def metric(self, name: str, **labels: object) -> float:
        """Returns the sum of the metric's series that have these labels."""
        wanted = {(label, str(value)) for label, value in labels.items()}
        return sum(
            value for series, value in self.metrics().items()
            if series.partition("{")[0] == name and wanted <= set(re.findall(r'(\w+)="([^"]*)"', series))
        )


def path(*segments: object) -> str:
    """Joins percent-encoded segments, such as topics and user names, into a route."""
    return "".join(f"/{quote(str(segment), safe='')}" for segment in segments)
