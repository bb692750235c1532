"""Calls the operations of the OpenAPI document, and validates each answer against it."""

import json
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, urlencode

from kit.api import Api, Json, Response

INT64_MAX = 2**63 - 1


@dataclass(frozen=True)
class Operation:
    id: str
    method: str
    path: str
    described: Json


@dataclass(frozen=True)
class Request:
    path: Json = field(default_factory=dict)
    query: Json = field(default_factory=dict)
    body: Any = None
    headers: dict[str, str] = field(default_factory=dict)


class CheckedApi:
    def __init__(self, api: Api) -> None:
        self.api = api
        self.document = api.get("/openapi.json")
        self.operations = {
            described["operationId"]: Operation(described["operationId"], method.upper(), path, described)
            for path, methods in self.document["paths"].items() for method, described in methods.items()
        }
        # Each violation, with the first request that has shown it.
        self.violations: dict[str, str] = {}
        self.succeeded: set[str] = set()
        self.count = 0
        self._validators: dict[str, Any] = {}

    def call(self, name: str, request: Request) -> list[Any] | None:
        """Returns the JSON values of the answer, of which a stream has several, or `None` if it is an error."""
        operation = self.operations[name]
        route = operation.path.format_map({key: quote(as_text(value), safe="") for key, value in request.path.items()})
        if request.query:
            route += "?" + urlencode({key: as_text(value) for key, value in request.query.items()})
        response = self.api.attempt(operation.method, route, request.body, request.headers)
        values, problems = self._read(operation, response)
        for problem in problems:
            example = f"{operation.method} {route[:200]} {request.body!r:.200} gets {response.body[:200]!r}"
            self.violations.setdefault(f"{name} {response.status}: {problem}", example)
        self.count += 1
        if response.status // 100 != 2:
            return None
        self.succeeded.add(name)
        return values

    def _read(self, operation: Operation, response: Response) -> tuple[list[Any], list[str]]:
        described = operation.described["responses"].get(str(response.status))
        if described is None or response.status == 500:
            return [], ["the status is not documented, or is an internal error"]
        if "$ref" in described:
            described = self.document["components"]["responses"][described["$ref"].rpartition("/")[2]]
        if "content" not in described:
            return [], ["the body is not documented"] if response.body else []
        media_type = response.headers.get_content_type()
        if media_type not in described["content"]:
            return [], [f"the media type {media_type} is not documented"]
        if media_type == "application/octet-stream":
            return [], []
        texts = response.body.splitlines() if media_type == "application/x-ndjson" else [response.body]
        try:
            values = [json.loads(text, object_pairs_hook=without_duplicates) for text in texts]
        except ValueError as error:
            return [], [str(error)]
        validator = self._validator(described["content"][media_type]["schema"])
        return values, [describe(error) for value in values for error in validator.iter_errors(value)]

    def _validator(self, schema: Json) -> Any:
        import jsonschema_rs

        if (key := json.dumps(schema)) not in self._validators:
            self._validators[key] = jsonschema_rs.Draft202012Validator(strict(schema | {"components": {"schemas": self.document["components"]["schemas"]}}))
        return self._validators[key]


def strict(schema: Any) -> Any:
    """Also refuses a field that is not documented, and a number that its format cannot hold."""
    if isinstance(schema, list):
        return [strict(item) for item in schema]
    if not isinstance(schema, dict):
        return schema
    added: Json = {"additionalProperties": False} if "properties" in schema else {}
    if schema.get("format") == "int64":
        added["maximum"] = INT64_MAX
    return added | {key: strict(value) for key, value in schema.items()}


def describe(error: Any) -> str:
    """Names no value, so that the same violation is reported once."""
    details = getattr(error.kind, "unexpected", None) or getattr(error.kind, "property", None)
    variants = [describe(cause) for causes in getattr(error.kind, "context", []) for cause in causes]
    return f"{'/'.join(map(str, error.schema_path))} {details or variants or ''}".strip()


def without_duplicates(pairs: list[tuple[str, Any]]) -> Json:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError("an object has a field twice")
    return fields


def as_text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)
