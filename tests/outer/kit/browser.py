"""A window of a headless browser, for whoever tries a page as people use it."""

import json
import subprocess

from kit import OUTER
from report import Failure, check


class Page:
    """`page.press("Add")` is the command `press` of browser_page.js."""

    def __init__(self, url, scope="main", certificate="", before=(), scale=1):
        """The browser trusts the key of `certificate`, a PEM file. `before` is a command that starts it. `scale` is the pixel density of its pictures."""
        script = OUTER / "browser_page.js"
        self.process = subprocess.Popen([*before, "node", script, url, scope, certificate, str(scale)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def __getattr__(self, command):
        return lambda *given: self.call(command, *given)

    def call(self, *command):
        self.process.stdin.write(f"{json.dumps(command)}\n")
        self.process.stdin.flush()
        line = self.process.stdout.readline()
        check(line, f"the browser ended at {command}")
        answer = json.loads(line)
        if "error" in answer:
            raise Failure(f"{command}: {answer['error']}")
        return answer["value"]

    def close(self):
        self.process.stdin.close()
        try:
            self.process.wait(10)
        except subprocess.TimeoutExpired:
            self.process.kill()
