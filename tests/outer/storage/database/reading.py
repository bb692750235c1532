"""Nodes that start from an import, and readers for what they serve."""

import contextlib
import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlencode

from chats.rig import call, configured
from kit.programs import output
from nodes import CALM, Node
from report import Failure, check

Json = dict[str, Any]


@contextlib.contextmanager
def restored(magpie: Path, backup: Path, **settings: str) -> Iterator[Node]:
    cluster = configured(magpie, 1, CALM, **settings)
    with cluster.keeping_home():
        output([str(magpie), "restore", str(backup), "--data-dir", str(cluster.nodes[0].directory)], 1800)
        with cluster:
            # Without a rule, members could read more than their memberships allow.
            call(cluster.nodes[0], "POST", "/acl", {"effect": "allow", "action": "subscribe", "who": "everybody", "pattern": "user/%u"}, 201)
            yield cluster.nodes[0]


def ctl_variables(node: Node) -> dict[str, str]:
    return {"MAGPIE_HTTP_LISTEN": f"{node.host}:{node.http}", "MAGPIE_API_TOKEN_FILE": str(node.log.with_name("token"))}


def path(*segments: object) -> str:
    return "".join(f"/{quote(str(segment), safe='')}" for segment in segments)


def pages(request: Callable[[Json], Json], cursor: str, **query: Any) -> Iterator[Json]:
    """Follows `next`, which it passes as the parameter `cursor`."""
    yield (page := request(query))
    query.pop("from", None)
    while page["next"]:
        yield (page := request(query | {cursor: page["next"]}))


def getter(node: Node, *segments: object) -> Callable[[Json], Json]:
    return lambda query: call(node, "GET", f"{path(*segments)}?{urlencode(query)}")


def messages(request: Callable[[Json], Json], cursor: str, **query: Any) -> Iterator[Json]:
    for page in pages(request, cursor, **query):
        check(page.get("gap") is False, f"a page has a gap or an error: {page}")
        yield from page["messages"]


def chat_list(node: Node, user: object) -> list[Json]:
    rows = [row for page in pages(getter(node, "users", user, "chats"), "after", limit=10) for row in page["chats"]]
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
