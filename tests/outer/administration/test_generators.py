#!/usr/bin/env python3
"""Clients that openapi-typescript and openapi-python-client generate from the served document pass their type checkers, and work.

    tests/outer/generators.py --magpie target/debug/magpie
"""

import argparse
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

from nodes import CALM, Dev, http
from report import Suite, check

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


def run(home, *command):
    environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{home / 'node_modules/.bin'}:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=home, env=environment, capture_output=True, text=True, timeout=200, check=False)
    check(done.returncode == 0, f"{command[0]}: {done.stdout[-3000:]}{done.stderr[-3000:]}")
    return done.stdout + done.stderr


def typescript(home, url):
    run(home, "openapi-typescript", "openapi.json", "--output", "api.d.ts")
    (home / "backend.mts").write_text(TYPESCRIPT.replace("URL", url))
    run(home, "tsc", "--strict", "--module", "nodenext", "--target", "es2022", "--typeRoots", "none", "backend.mts")
    output = run(home, "node", "backend.mjs")
    check(output == "200,200,200 hello\n", output)


def python(home, url):
    output = run(home, "openapi-python-client", "generate", "--path", "openapi.json", "--meta", "none", "--output-path", "client")
    # The generator supports no stream of JSON lines.
    check(re.findall(r"(?:WARNING|ERROR) parsing (\w+ \S+)", output) == ["GET /trace"] and output.count("WARNING") == 1, output)
    enums = [path.stem for path in (home / "client/models").glob("new_membership_history*")]
    check(len(enums) == 1, f"a nullable enum has the types {enums}")
    repeated = [path.stem for path in (home / "client/models").iterdir() if re.search(r"type_\d+_type_\d+", path.stem)]
    check(not repeated, f"types are repeated: {repeated}")
    (home / "backend.py").write_text(PYTHON.replace("URL", url))
    run(home, "mypy", "--strict", "--follow-imports", "silent", "backend.py")
    output = run(home, "python", "backend.py")
    check(output == "200 200 Published\n", output)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    suite = Suite("generators", arguments.seed)
    with Dev(arguments.magpie, CALM) as dev, tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        home, url = Path(directory), f"http://127.0.0.1:{dev.http[0]}/api/v1"
        (home / "node_modules").symlink_to(os.environ["NODE_PATH"])
        (home / "openapi.json").write_text(http(dev.http[0], "/api/v1/openapi.json", seconds=30)[1])
        suite.step("openapi-typescript", typescript, home, url)
        suite.step("openapi-python-client", python, home, url)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
