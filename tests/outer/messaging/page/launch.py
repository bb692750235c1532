"""The example messenger, started by its one command."""

import itertools
import os
import re
import shlex
import signal
import subprocess
from pathlib import Path

from kit import programs
from kit.api import Api
from kit.cluster import STEADY, free_ports
from kit.ports import can_connect
from messaging.messenger.service import EXAMPLE
from report import check, wait_until

PORTS = 43


class Messenger:
    def __init__(self, magpie, home, variables):
        self.home = home
        self.variables = variables
        # The launcher passes no variables on to its nodes.
        wrapper = home / "magpie"
        command = shlex.join(["env", *(f"{name}={value}" for name, value in STEADY.items()), str(magpie)])
        wrapper.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        wrapper.chmod(0o755)
        self.command = [EXAMPLE / "run", "--magpie", wrapper, "--data-dir", home]
        self.process = None
        self.port = free_ports(PORTS)
        self.url = f"http://127.0.0.1:{self.port}"
        self.mqtt = self.port + 20

    def start(self):
        self.log = self.home / "run.log"
        with self.log.open("w") as log:
            self.process = subprocess.Popen([*self.command, "--port", str(self.port)], stdout=log, stderr=log, env=os.environ | self.variables)
        programs.Program(self.process, self.log).await_output(f"open {self.url}", 240)

    def refusal(self, *arguments):
        return programs.run([*self.command, "--port", self.port, *arguments], 60, code=1, variables=self.variables).stderr

    def stop(self):
        if self.process and self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
            check(self.process.wait(60) == 0, f"Ctrl-C ends run with {self.process.returncode}")
            check(not any(map(can_connect, range(self.port, self.port + PORTS))), "a program has survived Ctrl-C")
            check("Traceback" not in self.log.read_text(), self.log.read_text())

    def node_number(self, websocket_url):
        return int(re.search(r":(\d+)", websocket_url)[1]) - (self.port + 10)

    def signal_nodes(self, numbers, which):
        """The nodes count from 0, and are children of this launcher's `magpie dev`."""

        def children(pid):
            return [child for task in Path(f"/proc/{pid}/task").iterdir() for child in (task / "children").read_text().split()]

        nodes = [node for program in children(self.process.pid) for node in children(program)]
        for number in numbers:
            [pid] = [node for node in nodes if f"\0node{number + 1}\0" in Path(f"/proc/{node}/cmdline").read_text()]
            os.kill(int(pid), which)

    @property
    def api(self):
        """The broker's API, at a node that is ready. There is none while a stalled disk or an election delays a quorum."""
        ports = itertools.cycle(range(self.port + 30, self.port + 33))
        port = None

        def is_next_ready():
            nonlocal port
            port = next(ports)
            return Api("127.0.0.1", port, seconds=3).request("GET", "/readyz").status == 200

        wait_until("a node is ready", 60, is_next_ready)
        return Api("127.0.0.1", port)

    def publish(self, topic, texts, **fields):
        results = self.api.call("POST", "/publish", {"messages": [{"topic": topic, "payload": text, "sender": "cat", **fields} for text in texts]})
        return [result["id"] for result in results["results"]]

    def history(self, topic):
        return [message["payload"] for message in reversed(self.api.messages(topic, limit=1000)["messages"])]
