"""The service of docs/tutorials/messenger.md as it stands there: its programs, started and supervised as on a server, and people who use its HTTP API."""

import base64
import contextlib
import itertools
import os
import shutil
import sys
import time
import tomllib
from pathlib import Path
from typing import Any

import jwt

import disks
from kit import ROOT, programs
from kit.api import Http, Response
from kit.cluster import Cluster, free_ports
from kit.haproxy import balancing
from kit.messenger_page import PASSWORD
from report import check, wait_until

EXAMPLE = ROOT / "docs/examples/messenger"
SETTINGS = tomllib.loads((EXAMPLE / "magpie.toml").read_text())
NETWORKS = itertools.count()


class Service:
    """Three nodes, a load balancer for phones, and the programs of the example."""

    def __init__(self, magpie: Path, push_url: str, defaults: dict[str, str], settings: dict[str, object]) -> None:
        self.cluster = Cluster(magpie, 3, defaults, settings, flags=("--config", str(EXAMPLE / "magpie.toml")))
        self.home = self.cluster.home / "messenger"
        shutil.copytree(EXAMPLE, self.home, ignore=shutil.ignore_patterns("__pycache__", "data"))
        for key in ("token", "session", "webhook", "check"):
            (self.home / f"{key}.key").write_bytes(base64.b64encode(os.urandom(32)))
        self.port = free_ports(1)
        self.push_port = free_ports(1)
        self.check_port = free_ports(1)
        self.environment = os.environ | {
            "PYTHONUNBUFFERED": "1",
            "BROKER_API": ",".join(f"http://127.0.0.1:{node.http}" for node in self.cluster.nodes),
            "ORIGIN": f"http://127.0.0.1:{self.port}",
            "LISTEN": f"127.0.0.1:{self.port}",
            "PUSH_LISTEN": f"127.0.0.1:{self.push_port}",
            "CHECK_LISTEN": f"127.0.0.1:{self.check_port}",
            "PUSH_URL": push_url,
        }
        for node in self.cluster.nodes:
            node.arguments.remove("--allow-anonymous")
        self.cluster.configure({
            "auth.jwt_secret_file": self.home / "token.key",
            # History moves from the log into its files within seconds, and a node that was down has holes to fill.
            "cluster.log_retain": "4s",
            "cluster.log_hold": "0s",
            "publish_check.url": f"http://127.0.0.1:{self.check_port}/check",
            "publish_check.token_file": self.home / "check.key",
        })
        self.disks = None if disks.why_not() else disks.Disks(self.cluster)
        self.programs: dict[str, programs.Program] = {}

    @contextlib.contextmanager
    def running(self):
        def status(port, method, target):
            return Http("127.0.0.1", port, seconds=3).request(method, target).status

        with self.cluster.keeping_home(), self.disks or contextlib.nullcontext(), self.cluster, contextlib.ExitStack() as self.ends:
            self.phones_port = self.ends.enter_context(balancing(self.cluster, [node.mqtt for node in self.cluster.nodes]))
            for name in ("service.py", "push.py", "check.py"):
                self.start(name)
            wait_until("the service answers", 30, lambda: status(self.port, "GET", "/") == 200)
            wait_until("push.py refuses a request without a signature", 30, lambda: status(self.push_port, "POST", "/") == 401)
            wait_until("check.py refuses a request without its key", 30, lambda: status(self.check_port, "POST", "/check") == 401)
            self.configure()
            yield self

    def start(self, name):
        program = programs.running([sys.executable, name], self.home / f"{name}.log", cwd=self.home, env=self.environment)
        self.programs[name] = self.ends.enter_context(program)

    def configure(self):
        self.ctl("history", "set", "chat/+", "--for", "365d", "--bytes", "1GiB", "--chats")
        (self.home / "api.key").write_text(self.ctl("api-key", "add", "messenger", "--scope", "backend"))
        webhook = ("--url", f"http://127.0.0.1:{self.push_port}/", "--secret-file", "webhook.key", "--batch", "20")
        self.ctl("sink", "add", "push", "--filter", "$events/push/+", "--filter", "$events/withdrawn/+", *webhook)

    def ctl(self, *arguments, **options):
        return self.cluster.nodes[0].ctl(*arguments, cwd=self.home, **options).stdout

    def token(self, user, client, **claims):
        """Returns a token like the service's, with further claims."""
        now_s = int(time.time())
        claims |= {"sub": user, "client": client, "aud": "messenger", "iat": now_s, "exp": now_s + 3600}
        return jwt.encode(claims, (self.home / "token.key").read_text(), "HS256")

    def token_for(self, name, *topics, actions=("subscribe",)):
        """Returns a token for a client that is no member, but may read these topics."""
        return self.token(name, name, acl=[{"action": action, "topic": topic} for topic in topics for action in actions])

    def check_runs(self):
        for name, program in self.programs.items():
            check(program.process.poll() is None, f"{name} ended by itself:\n{program.log.read_text()[-3000:]}")


class Person:
    """A user who is logged in at the service."""

    def __init__(self, service: Service, name: str, path: str = "/api/users") -> None:
        self.name = name
        self.http = Http("127.0.0.1", service.port)
        # As a proxy would report it: each person has an address of their own.
        self.headers = {"X-Forwarded-For": f"2001:db8:{next(NETWORKS):x}::1"}
        response = self._request("POST", path, {"name": name, "password": PASSWORD})
        self.headers["Cookie"] = response.headers["Set-Cookie"].partition(";")[0]

    def ask(self, method: str, path: str, **body: Any) -> Any:
        return self._request(method, path, body).json

    def insist(self, method: str, path: str, **body: Any) -> Any:
        """Repeats the request while the service responds with 503."""
        return self._request(method, path, body, retry_s=60).json

    def _request(self, method: str, path: str, body: dict[str, Any], retry_s: float = 0) -> Response:
        until = time.monotonic() + retry_s
        while (response := self.http.request(method, path, body, self.headers)).status == 503 and time.monotonic() < until:
            pass
        check(response.status == 200, f"{self.name}: {method} {path}: {response.status} {response.text[:300]}")
        return response
