"""The example messenger, started by its one command."""

import itertools
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import urllib.request
from pathlib import Path

from messenger_service import EXAMPLE
from nodes import STEADY, free_ports, http
from report import check, wait_until

PORTS = 43


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Messenger:
    def __init__(self, magpie, home, push_url):
        self.home, self.push_url = home, push_url
        # The launcher passes no variables on to its nodes.
        wrapper = home / "magpie"
        command = shlex.join(["env", *(f"{name}={value}" for name, value in STEADY.items()), str(magpie)])
        wrapper.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        wrapper.chmod(0o755)
        self.command = [EXAMPLE / "run", "--magpie", wrapper, "--data-dir", home]
        self.process = None
        self.port = free_ports(PORTS)
        self.url = f"http://127.0.0.1:{self.port}"

    def start(self):
        self.log = self.home / "run.log"
        with self.log.open("w") as log:
            environment = {**os.environ, "PUSH_URL": self.push_url}
            self.process = subprocess.Popen([*self.command, "--port", str(self.port)], stdout=log, stderr=log, env=environment)

        def is_running():
            check(self.process.poll() is None, f"run has ended:\n{self.log.read_text()}")
            return f"open {self.url}" in self.log.read_text()

        wait_until("the messenger runs", 240, is_running)

    def refusal(self, *arguments):
        done = subprocess.run([*self.command, "--port", str(self.port), *arguments], capture_output=True, text=True, timeout=60, check=False)
        check(done.returncode == 1, f"run ends with {done.returncode}: {done.stderr}")
        return done.stderr

    def stop(self):
        if self.process and self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
            check(self.process.wait(60) == 0, f"Ctrl-C ends run with {self.process.returncode}")
            check(not any(map(listens, range(self.port, self.port + PORTS))), "a program has survived Ctrl-C")
            check("Traceback" not in self.log.read_text(), self.log.read_text())

    def kill_node(self, websocket_url):
        """Kills the node with that address, which is a child of this launcher's `magpie dev`."""

        def children(pid):
            return [child for task in Path(f"/proc/{pid}/task").iterdir() for child in (task / "children").read_text().split()]

        number = int(re.search(r":(\d+)", websocket_url)[1]) - (self.port + 10)
        nodes = [node for program in children(self.process.pid) for node in children(program)]
        [pid] = [node for node in nodes if f"\0node{number + 1}\0" in Path(f"/proc/{node}/cmdline").read_text()]
        os.kill(int(pid), signal.SIGKILL)

    def call(self, method, path, body=None):
        """A request to the broker's API, at a node that is ready. There is none while a stalled disk or an election delays a quorum."""
        ports = itertools.cycle(range(self.port + 30, self.port + 33))
        port = None

        def is_next_ready():
            nonlocal port
            port = next(ports)
            return http(port, "/readyz")[0] == 200

        wait_until("a node is ready", 60, is_next_ready)
        data = body and json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{port}/api/v1{path}", data, {"Content-Type": "application/json"}, method=method)
        with urllib.request.urlopen(request, timeout=60) as answer:
            return json.loads(answer.read())

    def publish(self, topic, texts, **fields):
        results = self.call("POST", "/publish", {"messages": [{"topic": topic, "payload": text, "sender": "cat", **fields} for text in texts]})
        return [result["id"] for result in results["results"]]

    def history(self, topic):
        return [message["payload"] for message in reversed(self.call("GET", f"/messages/{topic.replace('/', '%2F')}?limit=1000")["messages"])]
