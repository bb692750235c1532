"""Runs every block of docs/guides/fleets.md as it is printed, with three nodes, PostgreSQL and a browser.

The guide's fixed ports are free in the suite's own network namespace. The suite needs Chromium, OpenSSL and PostgreSQL.
"""

import contextlib
import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.api import Http
from kit.browser import Page
from kit.manual import DOCS, blocks, steps
from kit.programs import Program, run, running
from report import wait_until
from storage.sinks.postgres import Postgres

pytestmark = [pytest.mark.default, pytest.mark.browser, pytest.mark.story]

GUIDE = "guides/fleets.md"
DEVICE_PORTS = [8883, 8884, 8885]
# The namespace has no registry. `pip` finds its packages installed, and `npm` links those of the suites.
OFFLINE = 'export PIP_NO_INDEX=1; npm() { [ "$*" = "install --prefix page mqtt" ] && ln -s "$NODE_PATH" page/node_modules; }'
STAMPS = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|\b[0-9a-z]{20}\b|(?<=127\.0\.0\.1:)\d+")


class Terminals:
    """The reader's terminals. The first one keeps the shell functions and variables of earlier blocks."""

    def __init__(self, magpie: Path, directory: Path, postgres: Postgres, stack: contextlib.ExitStack) -> None:
        self.directory, self.stack = directory, stack
        (directory / "bin").mkdir()
        (directory / "bin/magpie").symlink_to(magpie)
        (directory / "state").write_text(OFFLINE)
        variables = {"EXAMPLES": str(DOCS / "examples"), "DATABASE_URL": postgres.url}
        assert re.findall(r"(\w+)=", blocks(GUIDE, "sh")[0]) == list(variables)
        programs = [directory / "bin", Path(sys.executable).parent, postgres.programs, os.environ["PATH"]]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("MAGPIE_")}
        self.options = {"cwd": directory, "env": inherited | variables | {"PATH": ":".join(map(str, programs)), "TMPDIR": str(directory)}}

    def type(self, block: str, code: int | None = 0) -> str:
        script = f". ./state\n{block}\n{{ declare -f; declare -p key PIP_NO_INDEX; }} >state"
        done = run(["bash", "-ec", script], code=code, **self.options)
        return done.stdout + done.stderr

    def open(self, name: str, block: str) -> Program:
        program = self.stack.enter_context(running(["bash", "-ec", f". ./state\n{block}"], self.directory / f"{name}.log", start_new_session=True, **self.options))
        self.stack.callback(end_group, program.process.pid)
        return program

    def expect(self, block: str, shown: str) -> None:
        """Repeats a command until it prints what the guide shows, apart from times, ids, ports and spacing."""
        def words(text: str) -> list[list[str]]:
            return [STAMPS.sub("*", line).split() for line in text.strip().splitlines()]

        with contextlib.suppress(Exception):
            wait_until("the output", 30, lambda: words(self.type(block)) == words(shown), 0.5)
        assert words(self.type(block)) == words(shown)

    def is_accepted(self, port: int, file: str, client: str = "meter-17") -> bool:
        command = f"magpie pub -p {port} --cafile ca.pem --cert {file}.pem --key {file}.key -i {client} -t meters/{client}/probe -n"
        answer = run(["bash", "-c", command], code=None, **self.options)
        assert answer.returncode == 0 or "refuses the connection" in answer.stderr, answer.stderr
        return answer.returncode == 0


def end_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def terminals(magpie, tmp_path_factory) -> Iterator[Terminals]:
    with contextlib.ExitStack() as stack:
        yield Terminals(magpie, tmp_path_factory.mktemp("fleet"), stack.enter_context(Postgres()), stack)


@pytest.fixture(scope="module")
def dev(terminals) -> Program:
    for block in blocks(GUIDE, "sh", "Create a private CA"):
        terminals.type(block)
    (settings,) = blocks(GUIDE, "toml")
    (terminals.directory / "fleet.toml").write_text(settings)
    (start,) = blocks(GUIDE, "sh", "Start the nodes")
    program = terminals.open("dev", start)
    program.await_output("kill -9", 120)
    (grant,) = blocks(GUIDE, "sh", "Grant permissions")
    terminals.type(grant)
    return program


def test_readings_at_qos_0_reach_history_and_postgresql(terminals, dev):
    (receiver, _), (rules, _), (publish, _), history, query = steps(GUIDE, "Store the readings")
    terminals.open("receiver", receiver).wait_until("the receiver listens", lambda: Http("127.0.0.1", 8090).request("GET", "/events").status == 405)
    terminals.type(rules)
    terminals.type(publish)
    terminals.expect(*history)
    terminals.expect(*query)


def test_a_browser_signs_in_with_a_password_that_the_port_of_the_devices_refuses(terminals, dev):
    (serve,) = blocks(GUIDE, "sh", "Watch in a browser")
    terminals.open("page", serve).wait_until("the page is served", lambda: Http("127.0.0.1", 8080).request("GET", "/").status == 200)
    with contextlib.closing(Page("http://localhost:8080/", certificate=str(terminals.directory / "server.pem"))) as page:
        page.open("")
        page.fill("User", "anna")
        for password, status in [("wrong", "Bad User Name or Password"), ("correct-horse", "Waiting for readings")]:
            page.fill("Password", password)
            page.press("Sign in")
            page.see(status)
        terminals.type(blocks(GUIDE, "sh", "Store the readings")[2].splitlines()[-1])
        page.see("meters/meter-18/power")
        assert page.lines("td") == ["meters/meter-18/power", "7"]
    answer = terminals.type("magpie sub -p 8883 --cafile ca.pem -u anna -P correct-horse -t 'meters/#' -E", code=None)
    assert "certificate" in answer.lower(), answer
    dev.await_output("the client sent no certificate")
    assert not terminals.is_accepted(8883, "meter-18", client="meter-19"), "a meter has used another client id"


def test_a_stolen_key_is_replaced_while_a_node_is_down(terminals, dev):
    listen, replace = blocks(GUIDE, "sh", "Replace a stolen key")
    thief = terminals.open("thief", listen)
    key_hash = terminals.type("openssl pkey -in meter-17.key -pubout -outform DER | sha256sum").split()[0]
    thief.wait_until("the thief's key is shown", lambda: key_hash in terminals.type("magpie ctl clients show meter-17", code=None), 30)
    terminals.type(re.findall(r"kill -9 \d+", dev.log.read_text())[0])
    dev.await_output("To start it again")
    terminals.type(replace)
    assert thief.process.wait(30) != 0, thief.log.read_text()
    (show,) = steps(GUIDE, "Find out why a device went offline")
    terminals.expect(*show)
    newest = json.loads(terminals.type("magpie ctl --json history show meters/meter-17/power"))["messages"]
    assert [it["payload"] for it in newest] == ["43", "42", "41"]

    node3 = terminals.open("node3", dev.log.read_text().split("in another terminal:\n\n")[-1].splitlines()[0])
    node3.wait_until("node3 is ready", lambda: Http("127.0.0.1", 9885).request("GET", "/readyz").status == 200)
    for port in DEVICE_PORTS:
        assert [terminals.is_accepted(port, file) for file in ("meter-17", "meter-17-new")] == [False, True], port
