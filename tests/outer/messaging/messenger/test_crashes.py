"""Kills the example at every step of each action, and checks with real nodes that the action then happens completely or not at all.

The steps are not listed. A run without a kill counts them: each SQL statement that writes, and the moments before and after each HTTP request is sent.
Without `--long`, the only action is a block.
"""

import itertools
import multiprocessing
import os
import signal
import sqlite3
from collections.abc import Callable, Iterable
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

import packets
from kit.api import path
from kit.messenger_page import PASSWORD
from kit.mqtt.blocking import Client
from messaging.messenger.modules import Example
from messaging.messenger.phones import PushService
from messaging.messenger.service import Service

pytestmark = pytest.mark.default

FORK = multiprocessing.get_context("fork")
NUMBERS = itertools.count()
State = dict[str, Any]


class Case:
    """Ann has a laptop and a phone, and one unread message from Bob. Each case has its own users and database."""

    def __init__(self, example: Example, service: Service, push: PushService, home: Path) -> None:
        self.example = example
        self.push = push
        number = next(NUMBERS)
        self.node = service.cluster.nodes[number % 3]
        self.file = home / f"{number}.db"
        self.use()
        self.ann = f"ann{number}"
        self.bob = f"bob{number}"
        self.laptop, self.phone, self.bobs = map(example.log_in, (self.ann, self.ann, self.bob))
        self.phone("PUT", "/api/push", 200, address=self.ann)
        self.access = self.phone("POST", "/api/token", 200)
        self.chat = self.laptop("POST", "/api/chats", 200, name=f"@{self.bob}")["id"]
        self.topic = f"chat/{self.chat}"
        example.run_jobs()
        messages = [{"topic": self.topic, "payload": text, "sender": sender, "qos": 1} for sender, text in ((self.ann, "hello"), (self.bob, "rude"))]
        self.rude = self.node.api.call("POST", "/publish", {"messages": messages})["results"][-1]["id"]
        self.steps = FORK.RawValue("i")
        self.is_acknowledged = FORK.RawValue("b")

    def use(self) -> None:
        self.example.database.FILE = self.file

    def state(self) -> State:
        """Describes what users and moderators can see."""
        self.use()
        members = self.node.api.get("/memberships", filter=self.topic)["memberships"]
        last = next((one for one in reversed(self.push.shown) if one["to"] == self.ann), {})
        return {
            "logins": [device.attempt("GET", "/api/blocks").status_code for device in (self.laptop, self.phone)],
            "the phone's token works": self.can_connect(),
            "push addresses": len(self.example.rows("SELECT * FROM push_addresses")),
            "may publish": [member["publish"] for member in members],
            "blocks": len(self.example.rows("SELECT * FROM blocks")),
            "devices know of blocks": bool(self.node.api.get("/memberships", filter=f"blocks/{self.ann}")["memberships"]),
            "reports": self.example.rows("SELECT texts FROM reports"),
            "messages": sorted(one["payload"] for one in self.node.api.messages(self.topic)["messages"] if one.get("payload")),
            "on the phone": (last.get("body"), last.get("badge")),
            "left to do": self.example.rows("SELECT name FROM jobs UNION SELECT subject FROM notifications"),
        }

    def can_connect(self) -> bool:
        try:
            Client(self.node.mqtt, self.access["client"], username=self.ann, password=self.access["token"]).close()
        except packets.Closed as refusal:
            if "CONNACK 0x86" not in str(refusal):
                raise
            return False
        return True

    def work(self) -> None:
        """Does what the programs do in the background."""
        self.example.run_jobs()
        self.example.deliver()

    def live(self, action: Callable[["Case"], object], killed_at: int = 0) -> None:
        """Runs in a process of its own."""
        self.use()
        watch_steps(self.example, lambda: self.step(killed_at))
        action(self)
        self.is_acknowledged.value = True
        self.work()
        self.step(killed_at)

    def step(self, killed_at: int) -> None:
        self.steps.value += 1
        if self.steps.value == killed_at:
            os.kill(os.getpid(), signal.SIGKILL)


def watch_steps(example: Example, step: Callable[[], None]) -> None:
    connect = example.database.connect
    request = HTTPConnection.request

    def traced_connect() -> sqlite3.Connection:
        db = connect()
        db.set_trace_callback(lambda statement: statement.startswith(("SELECT", "BEGIN")) or step())
        return db

    def traced_request(*arguments: Any, **options: Any) -> None:
        step()
        request(*arguments, **options)
        step()

    example.database.connect = traced_connect
    HTTPConnection.request = traced_request


def nothing(_case: Case) -> None:
    pass


def block(case: Case) -> None:
    case.laptop("PUT", f"/api/blocks/{case.bob}", 200)


def unblock(case: Case) -> None:
    case.laptop("DELETE", f"/api/blocks/{case.bob}", 200)


def report(case: Case) -> None:
    case.laptop("POST", f"/api/chats/{case.chat}/reports", 200, message=case.rude, reason="rude")


def log_out_others(case: Case) -> None:
    case.laptop("DELETE", "/api/logins/others", 200)


def delete_account(case: Case) -> None:
    case.laptop("DELETE", "/api/users/me", 200, password=PASSWORD)


def push_event(case: Case) -> None:
    case.example.post_events(("push", {"topic": case.topic, "id": case.rude, "sender": case.bob, "payload": "rude", "users": [case.ann]}))


def withdrawal(case: Case) -> None:
    case.example.post_events(("withdrawn", {"topic": case.topic, "id": case.rude, "users": [case.ann]}))


def push_and_read(case: Case) -> None:
    push_event(case)
    case.work()
    case.node.api.call("PUT", path("users", case.ann, "chats", case.topic), {"read": case.rude})


def recount(case: Case) -> None:
    case.laptop("POST", "/api/badge", 200)


def delete_reported(case: Case) -> None:
    case.example.moderate.main(["delete", "1"])


def silence(case: Case) -> None:
    case.example.moderate.main(["silence", case.bob, case.chat])


def expel(case: Case) -> None:
    case.example.moderate.main(["expel", case.bob])


LOGGED_OUT = {"the phone's token works": False, "push addresses": 0}
# What precedes the action, the action, and all that it changes.
ACTIONS = [
    (nothing, block, {"may publish": [False, False], "blocks": 1, "devices know of blocks": True}),
    (nothing, report, {"reports": [('["rude"]',)]}),
    (nothing, log_out_others, {"logins": [200, 410], **LOGGED_OUT}),
    (nothing, delete_account, {"logins": [410, 410], **LOGGED_OUT, "may publish": [False], "messages": ["rude"]}),
    (push_and_read, recount, {"on the phone": (None, 0)}),
    (block, unblock, {"may publish": [True, True], "blocks": 0}),
    (nothing, push_event, {"on the phone": ("BOB: rude", 1)}),
    (push_event, withdrawal, {"on the phone": (None, 1)}),
    (report, delete_reported, {"reports": [], "messages": ["hello"]}),
    (nothing, silence, {"may publish": [True, False]}),
    (push_event, expel, {"may publish": [False], "messages": ["hello"], "on the phone": (None, 0)}),
]


@pytest.fixture(scope="module")
def example(service: Service, tmp_path_factory: pytest.TempPathFactory) -> Example:
    """It has the service's `backend` key."""
    environment = service.environment
    example = Example(service.home, tmp_path_factory.mktemp("crashes") / "unused.db", environment["BROKER_API"], environment["PUSH_URL"])
    example.phones.RECOUNT_AFTER_S = example.notifications.RECOUNT_AFTER_S = 0
    return example


def in_processes(runs: Iterable[tuple[Case, Callable[[Case], object], int]], code: int) -> None:
    processes = [FORK.Process(target=case.live, args=(action, killed_at), daemon=True) for case, action, killed_at in runs]
    for process in processes:
        process.start()
    for process in processes:
        process.join(120)
    assert [process.exitcode for process in processes] == [code] * len(processes), "a process has not ended as planned"


@pytest.mark.parametrize(
    ("prelude", "action", "changes"),
    [pytest.param(*one, id=one[1].__name__, marks=[] if one[1] is block else pytest.mark.long) for one in ACTIONS],
)
def test_a_kill_at_any_step_leaves_nothing_half_done(example, service, push, tmp_path, prelude, action, changes):
    def prepare() -> Case:
        case = Case(example, service, push, tmp_path)
        prelude(case)
        case.work()
        return case

    def state_of(case: Case) -> State:
        state = case.state()
        body, badge = state["on the phone"]
        return state | {"on the phone": (body and body.replace(case.bob, "BOB"), badge)}

    whole = prepare()
    before = state_of(whole)
    after = before | changes
    assert all(before[name] != value for name, value in changes.items()), f"the action has nothing to change in {before}"
    in_processes([(whole, action, 0)], 0)
    assert state_of(whole) == after, "without a kill"

    cases = {step: prepare() for step in range(1, whole.steps.value + 1)}
    in_processes([(case, action, step) for step, case in cases.items()], -signal.SIGKILL)
    acknowledged = {step for step, case in cases.items() if case.is_acknowledged.value}
    in_processes([(case, nothing, 0) for case in cases.values()], 0)
    undone = []
    for step, case in cases.items():
        state = state_of(case)
        if state == before and step not in acknowledged:
            undone.append(case)
        else:
            assert state == after, f"after a kill at step {step}"
    assert undone and acknowledged, "the kills have missed the beginning or the end"
    # The user has seen an error, and tries again.
    in_processes([(case, action, 0) for case in undone], 0)
    assert all(state_of(case) == after for case in undone), "after a second attempt"
    print(f"{len(cases)} kills, of which {len(undone)} came before the commit")
