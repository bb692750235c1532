"""Nodes that start from an import, and readers for what they serve."""

import contextlib
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from kit.api import Json, path
from kit.cluster import CALM, Cluster, Node
from report import Failure, check


@contextlib.contextmanager
def restored(magpie: Path, backup: Path, settings: dict[str, object]) -> Iterator[Node]:
    cluster = Cluster(magpie, 1, CALM, settings).with_chats()
    (node,) = cluster.nodes
    with cluster.restored(backup):
        # Without a rule, members could read more than their memberships allow.
        node.api.call("POST", "/acl", {"effect": "allow", "action": "subscribe", "who": "everybody", "pattern": "user/%u"}, 201)
        yield node


def pages(request: Callable[[Json], Json], cursor: str, **query: Any) -> Iterator[Json]:
    """Follows `next`, which it passes as the parameter `cursor`. The request may use HTTP or MQTT."""
    yield (page := request(query))
    query.pop("from", None)
    while page["next"]:
        yield (page := request(query | {cursor: page["next"]}))


def getter(node: Node, *segments: object) -> Callable[[Json], Json]:
    return lambda query: node.api.get(path(*segments), **query)


def messages(request: Callable[[Json], Json], cursor: str, **query: Any) -> Iterator[Json]:
    for page in pages(request, cursor, **query):
        check(page.get("gap") is False, f"a page has a gap or an error: {page}")
        yield from page["messages"]


def chat_list(node: Node, user: object) -> list[Json]:
    rows = [row for page in node.api.pages(path("users", user, "chats"), limit=10) for row in page["chats"]]
    check(not any(row.get("incomplete") or row.get("gap") for row in rows), f"the list of {user} is incomplete: {rows}")
    return rows


def parse_lines(text: str) -> list[Json]:
    # `splitlines` would also split at U+2028 inside a string.
    return [json.loads(line) for line in text.split("\n") if line]


def check_equal(what: str, found: Any, expected: Any) -> None:
    """Names the first place at which nested lists and dictionaries differ."""
    if found == expected:
        return
    if isinstance(found, dict) and isinstance(expected, dict):
        for key in expected | found:
            check_equal(f"{what}, {key}", found.get(key), expected.get(key))
    if isinstance(found, list) and isinstance(expected, list):
        check_equal(what, dict(enumerate(found)), dict(enumerate(expected)))
    raise Failure(f"{what}: {found!r:.1000} instead of {expected!r:.1000}")
