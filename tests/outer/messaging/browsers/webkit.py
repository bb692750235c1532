"""A window of WebKit, steered over WebDriver."""

import contextlib
import json
import os
import signal
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from kit import programs
from kit.api import Http
from kit.ports import free_ports
from report import Failure

EVALUATE = "(async () => eval(arguments[0]))().then((value) => arguments[1]({ value }), (error) => arguments[1]({ error: String(error) }))"


class WebKit:
    def __init__(self, port: int) -> None:
        self.url = f"http://127.0.0.1:{port}/session"
        self.url += "/" + self.call("POST", "", {"capabilities": {}})["sessionId"]

    def call(self, method: str, route: str, body: object = None) -> Any:
        request = urllib.request.Request(self.url + route, json.dumps(body or {}).encode(), method=method)
        try:
            with urllib.request.urlopen(request, timeout=120) as response:
                return json.load(response)["value"]
        except urllib.error.HTTPError as error:
            raise Failure(f"{route}: {error.read().decode()}") from None

    def evaluate(self, script: str) -> Any:
        """Awaits the result of a script."""
        outcome = self.call("POST", "/execute/async", {"script": EVALUATE, "args": [script]})
        if "error" in outcome:
            raise Failure(f"{script}: {outcome['error']}")
        return outcome.get("value")

    def go(self, url: str) -> None:
        self.call("POST", "/url", {"url": url})

    def back(self) -> None:
        self.call("POST", "/back")


@contextlib.contextmanager
def started(home: Path) -> Iterator[WebKit]:
    port = free_ports(1)
    command = ["xvfb-run", "--auto-servernum", "WebKitWebDriver", f"--port={port}"]
    with programs.running(command, home / "webkit.log", env=os.environ | {"HOME": str(home), "TMPDIR": str(home)}, start_new_session=True) as driver:
        try:
            driver.wait_until("the driver listens", lambda: Http("127.0.0.1", port, seconds=3).request("GET", "/status").status == 200)
            yield WebKit(port)
        finally:
            # The group also has the X server and the browser.
            os.killpg(driver.process.pid, signal.SIGTERM)
