"""Every route that a guide gives to an API key works with that key's scope.

A route belongs to the key that its command reads from a file. Otherwise it belongs to the scopes that its page has last named, unless its own paragraph or row asks for `admin`.
"""

import contextlib
import re
from collections.abc import Iterator
from http.client import HTTPConnection
from pathlib import Path

import pytest

from kit.cluster import Cluster
from kit.manual import DOCS

pytestmark = pytest.mark.default

SCOPES = ("read", "publish", "backend", "backup")
NAMED = re.compile(rf"API key.*?scope `({'|'.join(SCOPES)})`(?: or `(\w+)`)?|need the scope `({'|'.join(SCOPES)})`", re.DOTALL)


def routes_in(text: str) -> Iterator[tuple[str, str]]:
    yield from re.findall(r"`(GET|PUT|POST|DELETE) (?:/api/v1)?(/(?!api/)[^ `?]*)", text)
    for command in re.findall(r"curl .*", text.replace("\\\n", "")):
        if path := re.search(r"/api/v1(/[^ ?'\"]*)", command):
            method = re.search(r"-X (\w+)", command)
            yield method[1] if method else "POST" if re.search(r" (-d|--data\S*|--json) ", command) else "GET", path[1]


def promises(page: Path) -> Iterator[tuple[str, str, str]]:
    text = page.read_text()
    files = {file: scope for scope, file in re.findall(r"--scope (\w+).*?> (\S+\.key)", text)}
    scopes = list[str]()
    for part in re.split(r"\n\n|\n(?=\|)", text):
        if named := NAMED.search(part):
            scopes = [it for it in named.groups() if it]
        own = [files[it] for it in re.findall(r"\$\(cat (\S+?)\)", part) if it in files]
        if own or not ("`admin`" in part or "$(cat " in part):
            yield from ((scope, *route) for route in routes_in(part) for scope in own or scopes)


def test_a_key_may_call_the_routes_of_its_guide(magpie: Path) -> None:
    pages = [*DOCS.glob("guides/*.md"), *DOCS.glob("tutorials/*.md")]
    found = {(page.name, *it) for page in pages for it in promises(page)}
    assert ("groups.md", "backend", "GET", "/explain") in found and len(found) > 30
    with Cluster(magpie, 1) as cluster:
        node = cluster.nodes[0]
        keys = {it: node.ctl("api-key", "add", it, "--scope", it).stdout.strip() for it in SCOPES}

        def is_refused(scope: str, method: str, path: str) -> bool:
            with contextlib.closing(HTTPConnection(node.host, node.http, 60)) as connection:
                connection.request(method, f"/api/v1{path}", headers={"Authorization": f"Bearer {keys[scope]}"})
                return connection.getresponse().status in (401, 403, 405)

        assert is_refused("read", "GET", "/explain/message")
        assert sorted(it for it in found if is_refused(*it[1:])) == []
