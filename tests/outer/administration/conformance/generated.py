"""Requests that Schemathesis generates from the document. A random name never exists, so most are replaced by those of earlier answers."""

import itertools
import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace
from random import Random
from typing import Any

from kit import CACHE
from kit.api import Json

from .document import INT64_MAX, CheckedApi, Operation, Request
from .stored import CHATS, TOPICS, U64_MAX, USERS

ATTEMPTS_MAX = 2000
NUMBERS = [0, 1, 2, 60, 1 << 20, 2**32 - 1, INT64_MAX // 1000, INT64_MAX, U64_MAX]
# The fields of answers from which a field of a request takes its values, if their names differ.
SOURCES = {
    "after": "next", "before": "next", "since": "sync", "users": "user", "mentions": "user", "sender": "user", "prefix": "topic", "pattern": "filter",
    "read": "id", "clear": "id", "edits": "id", "deletes": "id", "amends_upto": "id", "remove": "id", "message_id": "id",
}
# What the generator cannot guess.
WORDS = {
    "user": USERS, "topic": TOPICS, "filter": [*CHATS, "chat/#", "other/+", "#"], "name": ["reader", "writer"], "who": ["everybody", "user:Zoë 🐦", "client-prefix:🐦"],
    "scope": ["read", "backend", "publish"], "target": ["user:Zoë 🐦", "client:a/b", "user:gone"], "password": ["correct horse battery"],
    "payload_base64": ["/wD+"], "action": ["publish", "subscribe", "history"],
}


class Generator:
    def __init__(self, api: CheckedApi, random: Random, count: int) -> None:
        import schemathesis
        from hypothesis.configuration import set_hypothesis_home_dir

        set_hypothesis_home_dir(CACHE / "hypothesis")
        self.api = api
        self.random = random
        self.count = count
        self.schema = schemathesis.openapi.from_dict(api.document)
        self.requests: dict[str, list[Request]] = {}
        # The values of each field name. A dictionary is a set that keeps its order.
        self.values: dict[str, dict[Any, None]] = defaultdict(dict, {name: dict.fromkeys(words) for name, words in WORDS.items()})
        # For each first segment of a path, the names that belong together, such as a topic and the id of one of its messages.
        self.records: dict[str, list[Json]] = defaultdict(list, users=[{"name": user} for user in USERS], messages=[{"topic": chat} for chat in CHATS])

    def succeed(self, operation: Operation) -> None:
        """Sends requests until the operation has had a success, within a bound."""
        for _ in range(ATTEMPTS_MAX):
            if operation.id in self.api.succeeded:
                return
            self._send(operation, self._with_known_values(operation))

    def exercise(self, operation: Operation) -> None:
        """Sends each generated request as it is, twice as many with known values, and some with large numbers."""
        generated = self._requests(operation)
        accepted = [request for request in generated if self._send(operation, request)]
        for _ in range(2 * len(generated)):
            if self._send(operation, request := self._with_known_values(operation)):
                accepted.append(request)
        for request in accepted[-1:]:
            for extreme in self._with_large_numbers(operation, request):
                self._send(operation, extreme)

    def _send(self, operation: Operation, request: Request) -> bool:
        answers = self.api.call(operation.id, request)
        if operation.id != "getOpenApi":
            self._learn(resource_of(operation), answers, request.path)
        return answers is not None

    def _with_large_numbers(self, operation: Operation, request: Request) -> Iterator[Request]:
        """Raises one number at a time, since the generator seldom makes a request with one of them that is otherwise valid."""
        schema = operation.described.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
        fields = self.api.document["components"]["schemas"].get(schema.get("$ref", "").rpartition("/")[2], {}).get("properties", {})
        query = {it["name"]: it["schema"] for it in operation.described.get("parameters", []) if it["in"] == "query"}
        for place, schemas in (("body", fields), ("query", query)):
            numbers = [name for name, it in schemas.items() if it.get("format") == "int64"]
            given = getattr(request, place) if isinstance(getattr(request, place), dict) else {}
            # Some optional numbers exclude each other, such as a duration and an end.
            others = {name: value for name, value in given.items() if name not in numbers}
            for name, number, rest in itertools.product(numbers, (INT64_MAX, U64_MAX), (others, given)):
                yield replace(request, **{place: rest | {name: number}})

    def _requests(self, operation: Operation) -> list[Request]:
        if operation.id not in self.requests:
            self.requests[operation.id] = list(self._generate(operation))
        return self.requests[operation.id]

    def _generate(self, operation: Operation) -> Iterator[Request]:
        """Three quarters conform to the document, and the others violate it."""
        from hypothesis import HealthCheck, Phase, given, seed, settings, strategies
        from schemathesis import GenerationMode
        from schemathesis.core import NOT_SET

        if not operation.described.get("parameters") and "requestBody" not in operation.described:
            yield Request()
            return
        source = self.schema[operation.path][operation.method]
        modes = [GenerationMode.POSITIVE] * 3 + [GenerationMode.NEGATIVE]
        cases = []

        @seed(self.random.getrandbits(32))
        @settings(max_examples=self.count, database=None, deadline=None, phases=[Phase.generate], suppress_health_check=list(HealthCheck))
        @given(strategies.sampled_from(modes).flatmap(lambda mode: source.as_strategy(mode)))
        def collect(case: Any) -> None:
            cases.append(case)

        collect()
        for case in cases:
            # An empty segment would make it another route.
            path = {name: (case.path_parameters or {}).get(name) or "0" for name in names_in(operation)}
            key = (case.headers or {}).get("Idempotency-Key")
            headers = {"Idempotency-Key": key} if isinstance(key, str) and key.isprintable() and key.isascii() else {}
            yield Request(path, case.query or {}, None if case.body is NOT_SET else case.body, headers)

    def _with_known_values(self, operation: Operation) -> Request:
        request = self.random.choice(self._requests(operation))
        names = names_in(operation)
        records = [record for record in self.records[resource_of(operation)] if record.keys() >= set(names)]
        if records and self.random.random() < 0.8:
            path = {name: value for name, value in self.random.choice(records).items() if name in names}
        else:
            path = {name: self._replaced(name, value) or "0" for name, value in request.path.items()}
        return Request(path, self._replaced("", request.query), self._replaced("", request.body))

    def _replaced(self, name: str, value: Any) -> Any:
        """Also leaves out fields, since many exclude each other."""
        if isinstance(value, dict):
            kept = self.random.choice((0.3, 0.7, 1))
            return {key: self._replaced(key, field) for key, field in value.items() if self.random.random() < kept}
        if isinstance(value, list):
            return [self._replaced(name, item) for item in value]
        known = [other for other in self.values[SOURCES.get(name, name)] if type(other) is type(value)]
        if type(value) is int:
            known = known[:len(NUMBERS)] + NUMBERS
        return self.random.choice(known) if known and self.random.random() < 0.9 else value

    def _learn(self, resource: str, answer: Any, context: Json) -> None:
        if isinstance(answer, list):
            for item in answer:
                self._learn(resource, item, context)
        elif isinstance(answer, dict):
            fields = {name: value for name, value in answer.items() if type(value) in (str, int) and value != ""}
            for name, value in fields.items():
                self.values[name][value] = None
            # The path of a session has the client as its id.
            record = {"id": fields["client"]} if resource == "sessions" and "client" in fields else fields | context
            record = {name: record[name] for name in ("id", "name", "topic", "filter", "target") if name in record}
            if record not in self.records[resource]:
                self.records[resource].append(record)
            self._learn(resource, list(answer.values()), context)


def names_in(operation: Operation) -> list[str]:
    return re.findall(r"{(\w+)}", operation.path)


def resource_of(operation: Operation) -> str:
    return operation.path.split("/")[1]
