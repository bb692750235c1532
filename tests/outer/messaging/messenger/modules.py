"""The example's Python modules in this process, for tests that control each of their steps."""

import base64
import contextlib
import importlib
import itertools
import json
import os
import sqlite3
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from werkzeug.security import generate_password_hash

from kit.messenger_page import PASSWORD
from messaging.messenger.service import EXAMPLE
from report import check, wait_until

NAMES = [file.stem for file in EXAMPLE.glob("*.py") if file.stem not in ("launcher", "check")]
CHEAP_HASH = generate_password_hash(PASSWORD, "pbkdf2:sha256:1")
ADDRESSES = itertools.count()


class Example:
    """Has each module as an attribute. The modules read their environment when they are imported, so each instance has its own copies."""

    def __init__(self, keys: Path, database: Path, broker_api: str, push_url: str = "") -> None:
        with pytest.MonkeyPatch.context() as during_import:
            for key in ("token", "session", "api", "webhook"):
                if not (file := keys / f"{key}.key").exists():
                    file.write_bytes(base64.b64encode(os.urandom(32)))
                during_import.setenv(f"{key.upper()}_KEY", str(file))
            for name, value in {"DATABASE": database, "BROKER_API": broker_api, "PUSH_URL": push_url}.items():
                during_import.setenv(name, str(value))
            during_import.syspath_prepend(EXAMPLE)
            self.modules = {name: importlib.import_module(name) for name in NAMES}
        for name in NAMES:
            del sys.modules[name]
        self.service.app.logger.disabled = True

    def __getattr__(self, name: str) -> Any:
        return self.modules[name]

    @contextlib.contextmanager
    def db(self) -> Iterator[sqlite3.Connection]:
        with contextlib.closing(self.database.connect()) as db, db:
            yield db

    def rows(self, query: str) -> list[tuple[Any, ...]]:
        with self.db() as db:
            return [tuple(row) for row in db.execute(query)]

    def log_in(self, name: str) -> "Login":
        """Creates the account if necessary, with a password that is quick to check."""
        with self.db() as db:
            db.execute("INSERT OR IGNORE INTO users VALUES (?, ?)", [name, CHEAP_HASH])
        login = Login(self)
        login("POST", "/api/login", 200, name=name, password=PASSWORD)
        return login

    def run_jobs(self) -> None:
        with self.db() as db:
            self.jobs.run_due(db)

    def post_events(self, *events: tuple[str, dict[str, Any]]) -> None:
        """Does what the sink does. Each event is its kind, `push` or `withdrawn`, and its content."""
        body = json.dumps([{"subject": f"$events/{kind}/0", "data": data} for kind, data in events])
        now = datetime.now(UTC)
        headers = {"webhook-id": "1", "webhook-timestamp": str(int(now.timestamp())), "webhook-signature": self.push.WEBHOOK.sign("1", now, body)}
        status = self.push.app.test_client().post("/", data=body, headers=headers).status_code
        check(status == 204, f"push.py answers {status}")

    def deliver(self) -> None:
        """Sends the notifications that are due, until none is left."""
        with self.db() as db, ThreadPoolExecutor() as pool:
            courier = self.notifications.Courier(db, pool)
            due = "SELECT 1 FROM notifications JOIN push_addresses USING (address) WHERE max(due, retry_at) <= ?"
            wait_until("the queue is empty", 60, lambda: courier.step() or not (courier.sending or db.execute(due, [time.time()]).fetchone()), every=0.01)


class Login:
    """A device with its own cookie and address."""

    def __init__(self, example: Example) -> None:
        self.client = example.service.app.test_client()
        self.client.environ_base["REMOTE_ADDR"] = f"2001:db8:{next(ADDRESSES):x}::1"

    def __call__(self, method: str, path: str, status: int, **body: Any) -> Any:
        answer = self.attempt(method, path, **body)
        check(answer.status_code == status, f"{method} {path}: {answer.status_code} {answer.text}, and not {status}")
        return answer.json

    def attempt(self, method: str, path: str, **body: Any) -> Any:
        return self.client.open(path, method=method, data=json.dumps(body), content_type="application/json")
