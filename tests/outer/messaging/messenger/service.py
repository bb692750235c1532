"""The service of docs/tutorials/messenger.md as it stands there: its programs, started and supervised as on a server, and people who use its HTTP API."""

import base64
import contextlib
import itertools
import json
import os
import shutil
import subprocess
import sys
import time
import tomllib
import urllib.error
import urllib.request
from http.cookiejar import CookieJar
from pathlib import Path

import disks
from balancer import balancer
from nodes import Cluster, free_ports, http
from report import Failure, check, wait_until

EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "messenger"
SETTINGS = tomllib.loads((EXAMPLE / "magpie.toml").read_text())
NETWORKS = itertools.count()
PASSWORD = "correct horse"


class Program:
    """One of its programs. Whoever is killed by the suite is started again by it; one that ends by itself is a fault."""

    def __init__(self, command, home, environment):
        self.command, self.home, self.environment = command, home, environment
        self.log = home / f"{command.replace(' ', '-')}.log"
        self.start()

    def start(self):
        with self.log.open("a") as log:
            self.process = subprocess.Popen(
                [sys.executable, *self.command.split()], cwd=self.home, env=self.environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def check_runs(self):
        check(self.process.poll() is None, f"{self.command} ended by itself:\n{self.log.read_text()[-3000:]}")

    def kill(self):
        self.process.kill()
        self.process.wait()


class Service:
    """Three nodes, a load balancer for phones, and the programs of the example. As a context manager."""

    def __init__(self, magpie, push_url, defaults=()):
        self.cluster = Cluster(magpie, flags=("--config", str(EXAMPLE / "magpie.toml")), defaults=defaults)
        self.home = self.cluster.home / "messenger"
        shutil.copytree(EXAMPLE, self.home, ignore=shutil.ignore_patterns("__pycache__", "data"))
        for key in ("token", "session", "webhook", "check"):
            (self.home / f"{key}.key").write_bytes(base64.b64encode(os.urandom(32)))
        self.port, self.push_port = free_ports(1), free_ports(1)
        self.check_port = free_ports(1)
        self.url = f"http://127.0.0.1:{self.port}"
        self.magpie, self.push_url = Path(magpie).resolve(), push_url
        for node in self.cluster.nodes:
            # Without a token, nobody is let in.
            node.arguments.remove("--allow-anonymous")
            node.environment = {"MAGPIE_AUTH__JWT_SECRET_FILE": str(self.home / "token.key"), "MAGPIE_CLUSTER__EVENTS": "true"}
            # History moves from the log into its files within seconds, and a node that was down has holes to fill.
            node.environment["MAGPIE_CLUSTER__LOG_RETAIN"] = "4s"
            node.environment["MAGPIE_CLUSTER__LOG_HOLD"] = "0s"
            node.environment["MAGPIE_PUBLISH_CHECK__URL"] = f"http://127.0.0.1:{self.check_port}/check"
            node.environment["MAGPIE_PUBLISH_CHECK__TOKEN_FILE"] = str(self.home / "check.key")
        self.disks = None if disks.why_not() else disks.Disks(self.cluster)
        self.programs = []

    def __enter__(self):
        with contextlib.ExitStack() as ends:
            ends.enter_context(self.cluster.keeping_home())
            ends.enter_context(self.disks or contextlib.nullcontext())
            ends.enter_context(self.cluster)
            self.phones = ends.enter_context(balancer(self.cluster.nodes))
            environment = {
                **os.environ,
                "PYTHONUNBUFFERED": "1",
                "BROKER_API": ",".join(f"http://127.0.0.1:{node.http}" for node in self.cluster.nodes),
                "ORIGIN": self.url,
                "LISTEN": f"127.0.0.1:{self.port}",
                "PUSH_LISTEN": f"127.0.0.1:{self.push_port}",
                "CHECK_LISTEN": f"127.0.0.1:{self.check_port}",
                "PUSH_URL": self.push_url,
            }
            for command in ("service.py", "push.py", "check.py"):
                self.programs.append(Program(command, self.home, environment))
                ends.callback(self.programs[-1].kill)
            wait_until("the service answers", 30, lambda: http(self.port, "/")[0] == 200)
            wait_until("push.py refuses a request without a signature", 30, lambda: http(self.push_port, "/", "POST")[0] == 401)
            wait_until("check.py refuses a request without its key", 30, lambda: http(self.check_port, "/check", "POST")[0] == 401)
            self.configure()
            self.ends = ends.pop_all()
        return self

    def __exit__(self, *error):
        self.ends.__exit__(*error)

    def configure(self):
        self.ctl("acl", "add", "allow", "subscribe", "user/%u")
        self.ctl("history", "set", "chat/+", "--for", "365d", "--bytes", "1GiB", "--edit-within", "48h")
        (self.home / "api.key").write_text(self.ctl("api-key", "add", "messenger", "--scope", "backend"))
        webhook = ("--url", f"http://127.0.0.1:{self.push_port}/", "--secret-file", "webhook.key", "--batch", "20")
        self.ctl("sink", "add", "push", "--filter", "$events/push/+", *webhook)

    def ctl(self, *arguments):
        node = self.cluster.nodes[0]
        environment = {**os.environ, "MAGPIE_HTTP_LISTEN": f"127.0.0.1:{node.http}", "MAGPIE_API_TOKEN": node.token}
        done = subprocess.run([self.magpie, "ctl", *arguments], cwd=self.home, env=environment, capture_output=True, text=True, timeout=60, check=False)
        check(done.returncode == 0, f"ctl {arguments}: {done.stderr}")
        return done.stdout

    def check_runs(self):
        for program in self.programs:
            program.check_runs()


class Person:
    """Somebody who is logged in."""

    def __init__(self, service: Service, name: str, path: str = "/api/users") -> None:
        self.service, self.name = service, name
        self.opener = urllib.request.build_opener(urllib.request.HTTPCookieProcessor(CookieJar()))
        # As a proxy would report it: each person has an address of their own.
        self.opener.addheaders = [("X-Forwarded-For", f"2001:db8:{next(NETWORKS):x}::1")]
        self.ask("POST", path, name=name, password=PASSWORD)

    def ask(self, method, path, **body):
        request = urllib.request.Request(f"{self.service.url}{path}", json.dumps(body).encode(), {"Content-Type": "application/json"}, method=method)
        try:
            with self.opener.open(request, timeout=60) as answer:
                return json.loads(answer.read())
        except urllib.error.HTTPError as error:
            raise Failure(f"{self.name}: {method} {path}: {error.code} {error.read().decode()[:300]}") from error

    def insist(self, method, path, **body):
        """Repeats the request while the service responds with 503."""
        until = time.monotonic() + 60
        while True:
            try:
                return self.ask(method, path, **body)
            except Failure as error:
                if error.__cause__.code != 503 or time.monotonic() > until:
                    raise
