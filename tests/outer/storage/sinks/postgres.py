"""A temporary server of Debian's PostgreSQL, and the manual's receiver in front of it."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import psycopg
from standardwebhooks import Webhook

from kit.api import Http
from kit.cluster import free_ports
from kit.manual import DOCS
from report import check, wait_until

EXAMPLE = DOCS / "examples/postgres-sink/receiver.py"


class Postgres:
    """Listens only on a Unix socket in its own directory."""

    def __init__(self, flags=("--fsync=off",)):
        self.flags = flags
        self.programs = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
        # The server refuses to run as root.
        self.user = "postgres" if os.geteuid() == 0 else None
        self.home = tempfile.mkdtemp(prefix="magpie-postgres-")
        self.url = f"host={self.home} user=postgres dbname=postgres"
        self.process = None

    def __enter__(self):
        try:
            if self.user:
                shutil.chown(self.home, self.user)
            command = [self.programs / "initdb", "-D", "data", "-U", "postgres", "-E", "UTF8", "--no-locale", "--no-sync"]
            subprocess.run(command, user=self.user, cwd=self.home, check=True, capture_output=True, timeout=120)
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.stop()
        shutil.rmtree(self.home)

    def start(self):
        command = [self.programs / "postgres", "-D", "data", "-k", self.home, "-h", "", *self.flags]
        self.process = subprocess.Popen(command, user=self.user, cwd=self.home, stderr=subprocess.DEVNULL, start_new_session=True)
        wait_until("PostgreSQL accepts connections", 60, self._is_ready)

    def stop(self):
        """Aborts open transactions."""
        if self.process:
            self.process.send_signal(signal.SIGINT)
            self.process.wait(60)

    def query(self, text, *parameters):
        with psycopg.connect(self.url) as connection:
            return connection.execute(text, parameters).fetchall()

    def _is_ready(self):
        check(self.process.poll() is None, "PostgreSQL ended")
        try:
            return self.query("SELECT 1")
        except psycopg.OperationalError:
            return False


class ExampleReceiver:
    def __init__(self, postgres, secret_file):
        self.postgres, self.secret_file, self.port = postgres, secret_file, free_ports(1)
        self.log = secret_file.with_name("receiver.log")
        self.process = None

    def __enter__(self):
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.kill()

    def start(self):
        command = [sys.executable, "-B", EXAMPLE, "--secret-file", self.secret_file, "--listen", f"127.0.0.1:{self.port}"]
        with self.log.open("a") as log:
            self.process = subprocess.Popen(command, env={**os.environ, "DATABASE_URL": self.postgres.url}, stderr=log, start_new_session=True)
        wait_until("the example receiver listens", 60, self._is_ready)

    def post(self, event):
        """Sends one event as a sink would."""
        body = json.dumps(event)
        now = datetime.now(UTC)
        signature = Webhook(self.secret_file.read_text().strip()).sign("1", now, body)
        headers = {"webhook-id": "1", "webhook-timestamp": str(int(now.timestamp())), "webhook-signature": signature}
        response = Http("127.0.0.1", self.port).request("POST", "/events", body.encode(), headers)
        check(200 <= response.status < 300, f"the receiver answers with {response.status} {response.text}")

    def kill(self):
        if self.process:
            self.process.kill()
            self.process.wait()

    def _is_ready(self):
        check(self.process.poll() is None, f"the example receiver ended:\n{self.log.read_text()}")
        return Http("127.0.0.1", self.port, seconds=3).request("GET", "/events").status == 405
