"""`magpie ctl sink`, as an operator runs it."""

import base64
import json
import os
import subprocess
import time

from report import check


class Operator:
    def __init__(self, magpie, cluster):
        self.magpie, self.node, self.home = magpie, cluster.nodes[0], cluster.home

    def run(self, *arguments):
        command = [self.magpie, "ctl", "--http", f"{self.node.host}:{self.node.http}", "--token-file", self.home / "token", *arguments]
        return subprocess.run(list(map(str, command)), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=60, check=False)

    def sink(self, *arguments):
        done = self.run("sink", *arguments)
        check(done.returncode == 0, f"ctl sink {arguments[0]}: {done.stderr}")
        return done.stdout

    def refused(self, expected, *arguments):
        done = self.run("sink", *arguments)
        check(done.returncode != 0 and expected in done.stderr, f"ctl sink {arguments[0]} did not fail with {expected!r}: {done.stdout}{done.stderr}")

    def status(self, name):
        """Retries, because the list is unavailable during an election of the control group."""
        deadline = time.monotonic() + 30
        while (done := self.run("sink", "list", "--json")).returncode != 0:
            check(time.monotonic() < deadline, f"ctl sink list: {done.stderr}")
            time.sleep(0.2)
        return next(sink for sink in json.loads(done.stdout)["sinks"] if sink["name"] == name)

    def file(self, name, *lines):
        (self.home / name).write_text("".join(f"{line}\n" for line in lines))
        return self.home / name


def new_secret():
    return "whsec_" + base64.b64encode(os.urandom(32)).decode()
