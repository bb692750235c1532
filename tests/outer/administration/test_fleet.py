"""Runs every block of docs/guides/fleets.md as it is printed, with three nodes, ClickHouse and a browser.

The guide's fixed ports are free in the suite's own network namespace. The suite needs Chromium, OpenSSL, curl and ClickHouse.
"""

import base64
import contextlib
import json
import os
import re
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.api import Api, Http
from kit.browser import Page
from kit.manual import DOCS, blocks, steps
from kit.programs import Program, run, running
from report import wait_until
from storage.sinks.databases import ClickHouse, clickhouse

pytestmark = [pytest.mark.default, pytest.mark.browser, pytest.mark.story]

GUIDE = "guides/fleets.md"
DEVICE_PORTS = [8883, 8884, 8885]
# The namespace has no registry. `npm` links the packages of the suites.
OFFLINE = 'npm() { [ "$*" = "install --prefix page mqtt" ] && ln -s "$NODE_PATH" page/node_modules; }'
STAMPS = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z|\b[0-9a-z]{20}\b|\b\d{13}\b|(?<=127\.0\.0\.1:)\d+")


class Terminals:
    """The reader's terminals. The first one keeps the shell functions and variables of earlier blocks."""

    def __init__(self, magpie: Path, directory: Path, database: ClickHouse, stack: contextlib.ExitStack) -> None:
        self.directory, self.stack = directory, stack
        (directory / "bin").mkdir()
        (directory / "bin/magpie").symlink_to(magpie)
        (directory / "state").write_text(OFFLINE)
        variables = {"EXAMPLES": str(DOCS / "examples"), "CLICKHOUSE": f"http://127.0.0.1:{database.port}", "API": "http://127.0.0.1:9883/api/v1"}
        assert re.findall(r"(\w+)=", blocks(GUIDE, "sh")[0]) == list(variables)
        programs = [directory / "bin", Path(sys.executable).parent, os.environ["PATH"]]
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("MAGPIE_")}
        self.options = {"cwd": directory, "env": inherited | variables | {"PATH": ":".join(map(str, programs)), "TMPDIR": str(directory)}}

    def type(self, block: str, code: int | None = 0) -> str:
        script = f". ./state\n{block}\n{{ declare -f; [ -z \"$id\" ] || declare -p id; }} >state"
        done = run(["bash", "-ec", script], code=code, **self.options)
        return done.stdout + done.stderr

    def open(self, name: str, block: str) -> Program:
        program = self.stack.enter_context(running(["bash", "-ec", f". ./state\n{block}"], self.directory / f"{name}.log", start_new_session=True, **self.options))
        self.stack.callback(end_group, program.process.pid)
        return program

    def expect(self, block: str, shown: str) -> None:
        """Repeats a command until it prints what the guide shows, apart from times, ids, ports and spacing."""
        def words(text: str) -> list[list[str]]:
            # The guide breaks a long line of JSON.
            lines = [text.replace("\n", "").replace(" ", "")] if text.startswith("{") else text.strip().splitlines()
            return [STAMPS.sub("*", line).split() for line in lines]

        with contextlib.suppress(Exception):
            wait_until("the output", 30, lambda: words(self.type(block, code=None)) == words(shown), 0.5)
        assert words(self.type(block)) == words(shown)

    def is_accepted(self, port: int, file: str, client: str = "meter-17") -> bool:
        command = f"magpie pub -p {port} --cafile own-ca.pem --cert {file}.pem --key {file}.key -i {client} -t meters/{client}/probe -n"
        answer = run(["bash", "-c", command], code=None, **self.options)
        assert answer.returncode == 0 or "refuses the connection" in answer.stderr, answer.stderr
        return answer.returncode == 0


def end_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


@pytest.fixture(scope="module")
def terminals(magpie, tmp_path_factory) -> Iterator[Terminals]:
    with contextlib.ExitStack() as stack:
        yield Terminals(magpie, tmp_path_factory.mktemp("fleet"), stack.enter_context(clickhouse(tmp_path_factory.mktemp("clickhouse"))), stack)


@pytest.fixture(scope="module")
def dev(terminals) -> Program:
    for block in [blocks("guides/tls.md", "sh", "Create a CA and certificates")[0], *blocks(GUIDE, "sh", "Create a private CA")]:
        terminals.type(block)
    (settings,) = blocks(GUIDE, "toml")
    (terminals.directory / "fleet.toml").write_text(settings)
    (start,) = blocks(GUIDE, "sh", "Start the nodes")
    program = terminals.open("dev", start)
    program.await_output("kill -9", 120)
    (grant,) = blocks(GUIDE, "sh", "Grant permissions")
    terminals.type(grant)
    return program


def test_readings_at_qos_0_reach_history_and_clickhouse(terminals, dev):
    (rules, _), (publish, _), history, query = steps(GUIDE, "Store the readings")
    terminals.type(rules)
    terminals.type(publish)
    terminals.expect(*history)
    terminals.expect(*query)


def test_the_last_state_is_read_over_mqtt_and_http(terminals, dev):
    over_mqtt, over_http = steps(GUIDE, "Read the last state")
    terminals.expect(f"set -o pipefail; {over_mqtt[0]}", over_mqtt[1])
    terminals.expect(*over_http)


def test_only_a_backend_key_lists_whole_retained_payloads_in_pages(terminals, dev):
    admin = Api("127.0.0.1", 9883)
    keys = {scope: admin.call("POST", "/api-keys", {"name": scope, "scope": scope}, 201)["key"] for scope in ("backend", "read")}
    backend, reader = (Api(admin.host, admin.port, key) for key in keys.values())
    states = {f"state/{number:02}": {"payload": f'{number} "ü"\n' * 16_000} for number in range(12)}
    states["state/binary"] = {"payload_base64": base64.b64encode(bytes(range(256)) * 20).decode()}
    for topic, payload in (states | {"state/not/matching": {"payload": "x"}}).items():
        backend.call("POST", "/publish", {"topic": topic, "qos": 1, "retain": True, **payload})

    pages = [page["messages"] for page in backend.pages("/retained", filter="state/+", payloads="true")]
    listed = [(it["topic"], {name: it[name] for name in ("payload", "payload_base64") if name in it}) for page in pages for it in page]
    assert [topic for topic, _ in listed] == list(states)
    assert [topic for topic, payload in listed if payload != states[topic]] == []
    assert len(pages) > 1 and all(sum(it["payload_bytes"] for it in page) <= 1 << 20 for page in pages)

    assert "backend" in reader.call("GET", "/retained?filter=state/%2B&payloads=true", status=403)["error"]
    without = reader.get("/retained", filter="state/+")["messages"]
    assert [it["topic"] for it in without] == list(states) and not any({"payload", "payload_base64"} & it.keys() for it in without)


def test_a_browser_signs_in_with_a_password_that_the_port_of_the_devices_refuses(terminals, dev):
    (serve,) = blocks(GUIDE, "sh", "Watch in a browser")
    terminals.open("page", serve).wait_until("the page is served", lambda: Http("127.0.0.1", 8080).request("GET", "/").status == 200)
    with contextlib.closing(Page("http://localhost:8080/", certificate=str(terminals.directory / "node1.pem"))) as page:
        page.open("")
        page.fill("User", "anna")
        for password, status in [("wrong", "Bad User Name or Password"), ("correct-horse", "Waiting for readings")]:
            page.fill("Password", password)
            page.press("Sign in")
            page.see(status)
        terminals.type(blocks(GUIDE, "sh", "Store the readings")[1].splitlines()[-1].replace("-m 7", "-m 8"))
        newest = {("meters/meter-17/power", "42"), ("meters/meter-18/power", "8")}
        wait_until(f"the page shows {newest}", 30, lambda: set(zip((cells := page.lines("td"))[::2], cells[1::2], strict=True)) == newest)
    answer = terminals.type("magpie sub -p 8883 --cafile own-ca.pem -u anna -P correct-horse -t 'meters/#' -E", code=None)
    assert "certificate" in answer.lower(), answer
    dev.await_output("the client sent no certificate")
    assert not terminals.is_accepted(8883, "meter-18", client="meter-19"), "a meter has used another client id"


def test_an_offline_meter_gets_a_command_and_its_receipt_is_shown_after_a_node_was_killed(terminals, dev):
    (subscribe, _), (send, _), queued, (receive, command), delivered = steps(GUIDE, "Send a command and get its receipt")
    terminals.type(subscribe)
    terminals.type(send)
    terminals.type(re.findall(r"kill -9 \d+", dev.log.read_text())[0])
    dev.await_output("To start it again")
    terminals.expect(*queued)
    assert terminals.type(receive) == command
    terminals.expect(*delivered)
    receipts = json.loads(terminals.type("magpie ctl --json history show '$events/receipts/meter-18'"))["messages"]
    assert {json.loads(it["payload"])["id"] for it in receipts} == {terminals.type('echo "$id"').strip()}
    # The id of another message finds nothing.
    terminals.expect(delivered[0].replace("$id", receipts[0]["id"]), queued[1])


def test_a_stolen_key_is_replaced_while_a_node_is_down(terminals, dev):
    listen, replace = blocks(GUIDE, "sh", "Replace a stolen key")
    thief = terminals.open("thief", listen)
    key_hash = terminals.type("openssl pkey -in meter-17.key -pubout -outform DER | sha256sum").split()[0]
    thief.wait_until("the thief's key is shown", lambda: key_hash in terminals.type("magpie ctl clients show meter-17", code=None), 30)
    terminals.type(replace)
    assert thief.process.wait(30) != 0, thief.log.read_text()
    (show,) = steps(GUIDE, "Find out why a device went offline")
    terminals.expect(*show)
    newest = json.loads(terminals.type("magpie ctl --json history show meters/meter-17/power"))["messages"]
    assert [it["payload"] for it in newest] == ["43", "42", "41"]

    node3 = terminals.open("node3", dev.log.read_text().split("in another terminal:\n\n")[-1].splitlines()[0])
    node3.wait_until("node3 is ready", lambda: Http("127.0.0.1", 9885).request("GET", "/readyz").status == 200)
    for port in DEVICE_PORTS:
        assert [terminals.is_accepted(port, file) for file in ("stolen", "meter-17")] == [False, True], port


def test_the_bad_readings_of_one_meter_hold_up_no_other(terminals, dev):
    def publish(meter: str, payloads: str) -> None:
        terminals.type(f"{payloads} | magpie pub -p 8883 --cafile own-ca.pem --cert {meter}.pem --key {meter}.key -i {meter} -t meters/{meter}/power -q 1 -l")

    publish("meter-18", """{ yes oops | head -n 150; printf '%s\\n' true false null '"7"' '[7]' 1e999 9; }""")
    publish("meter-17", "echo 44")
    query = """curl -fsS "$CLICKHOUSE" --data-binary 'SELECT meter, watts FROM power FINAL ORDER BY meter, id'"""
    terminals.expect(query, "".join(f"meter-{meter} {watts}\n" for meter, all_watts in [(17, (41, 42, 43, 44)), (18, (7, 8, 9))] for watts in all_watts))
    (sink,) = Api("127.0.0.1", 9883).get("/sinks")["sinks"]
    assert sink["pause_senders"] > 1, "a database that answers a bad reading with 400 would pause the sink"
