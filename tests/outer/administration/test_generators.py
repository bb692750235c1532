"""Clients that openapi-typescript and openapi-python-client generate from the served document pass their type checkers, and work. It needs Node."""

import os
import re
import sys
from pathlib import Path

import pytest

from kit import programs
from kit.api import Api
from kit.cluster import CALM
from kit.dev import developing

TYPESCRIPT = """
import createClient from 'openapi-fetch';
import type { paths } from './api.js';

const api = createClient<paths>({ baseUrl: 'URL' });
const rule = await api.PUT('/history-rules/{filter}', { params: { path: { filter: 'ts/#' } }, body: { for_s: 60 } });
const added = await api.POST('/memberships', { body: { add: [{ user: 'ann', filter: 'ts/1', history: 'all' }] } });
const published = await api.POST('/publish', { body: { topic: 'ts/1', payload: 'hello' } });
const page = await api.GET('/messages/{topic}', { params: { path: { topic: 'ts/1' } } });
console.log([rule, added, published].map(({ response }) => response.status).join(), page.data?.messages[0]?.payload);
// @ts-expect-error The types are not merely permissive.
export const wrong = () => api.POST('/publish', { body: { payload: 'no topic' } });
"""

PYTHON = """
from client import Client
from client.api.messages import publish
from client.api.users import change_memberships
from client.models import MembershipChanges, NewMembership, NewMembershipHistoryType0, NewMessage

api = Client("URL")
added = change_memberships.sync_detailed(client=api, body=MembershipChanges(add=[NewMembership("ben", "py/1", history=NewMembershipHistoryType0.ALL)]))
published = publish.sync_detailed(client=api, body=NewMessage(topic="py/1", payload="hello"))
print(int(added.status_code), int(published.status_code), type(published.parsed).__name__)
"""


@pytest.fixture(scope="module")
def api(magpie):
    with developing(magpie, CALM) as dev:
        yield Api("127.0.0.1", dev.http[0])


@pytest.fixture
def url(api):
    return f"http://{api.host}:{api.port}/api/v1"


@pytest.fixture
def home(api, tmp_path):
    (tmp_path / "node_modules").symlink_to(os.environ["NODE_PATH"])
    (tmp_path / "openapi.json").write_bytes(api.attempt("GET", "/openapi.json").body)
    return tmp_path


def run(home, *command):
    path = f"{Path(sys.executable).parent}:{home / 'node_modules/.bin'}:{os.environ['PATH']}"
    done = programs.run(command, 200, cwd=home, variables={"PATH": path})
    return done.stdout + done.stderr


def test_the_client_of_openapi_typescript_is_typed_and_works(home, url):
    run(home, "openapi-typescript", "openapi.json", "--output", "api.d.ts")
    (home / "backend.mts").write_text(TYPESCRIPT.replace("URL", url))
    run(home, "tsc", "--strict", "--module", "nodenext", "--target", "es2022", "--typeRoots", "none", "backend.mts")
    output = run(home, "node", "backend.mjs")
    assert output == "200,200,200 hello\n"


def test_the_client_of_openapi_python_client_is_typed_and_works(home, url):
    output = run(home, "openapi-python-client", "generate", "--path", "openapi.json", "--meta", "none", "--output-path", "client")
    # The generator supports no stream of JSON lines.
    assert sorted(re.findall(r"(?:WARNING|ERROR) parsing (\w+ \S+)", output)) == ["GET /topic-tree", "GET /trace"] and output.count("WARNING") == 2, output
    enums = [path.stem for path in (home / "client/models").glob("new_membership_history*")]
    assert len(enums) == 1, f"a nullable enum has the types {enums}"
    repeated = [path.stem for path in (home / "client/models").iterdir() if re.search(r"type_\d+_type_\d+", path.stem)]
    assert not repeated, f"types are repeated: {repeated}"
    (home / "backend.py").write_text(PYTHON.replace("URL", url))
    run(home, "mypy", "--strict", "--follow-imports", "silent", "backend.py")
    output = run(home, "python", "backend.py")
    assert output == "200 200 Published\n"
