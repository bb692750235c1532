"""One node as a real process, with its API, its log and `magpie ctl`."""

import json
import os
import re
import subprocess
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from kit import programs
from kit.api import Api, Http, Json, path
from report import Failure, check, wait_until


class Node:
    """Runs `magpie start`, in a network namespace if it has one. Its `environment` overrides its `defaults`."""

    def __init__(
        self, name: str, magpie: Path, home: Path, ports: Iterable[int], seeds: str, flags: Iterable[str], host: str, namespace: str | None
    ) -> None:
        self.name = name
        self.host = host
        self.mqtt, self.http, self.cluster = ports
        self.directory = home / name
        self.log = home / f"{name}.log"
        self.fail_points = home / f"{name}.points"
        self.token = (home / "token").read_text()
        self.process: Any = None
        self.defaults: dict[str, str] = {}
        self.environment: dict[str, str] = {}
        self.arguments = [
            *(("ip", "netns", "exec", namespace) if namespace else ()),
            str(magpie), "start",
            "--data-dir", str(self.directory),
            "--node-name", name,
            "--mqtt-listen", f"{host}:{self.mqtt}",
            "--http-listen", f"{host}:{self.http}",
            "--cluster-listen", f"{host}:{self.cluster}",
            "--seeds", seeds,
            "--allow-anonymous",
            "--api-token-file", str(home / "token"),
            "--cluster-secret-file", str(home / "secret"),
            *flags,
        ]

    def set_directory(self, directory: Path) -> None:
        """Chooses another data directory, before the first start."""
        self.arguments[self.arguments.index(str(self.directory))] = str(directory)
        self.directory = directory

    @property
    def magpie(self) -> Path:
        """The binary with which the node starts."""
        return Path(self.arguments[self.arguments.index("start") - 1])

    def run_by(self, magpie: Path, environment: dict[str, str]) -> None:
        """Gives the node this binary and these variables from its next start."""
        self.arguments[self.arguments.index("start") - 1] = str(magpie)
        self.environment = environment

    def start(self) -> None:
        variables = os.environ | self.defaults | self.environment
        with self.log.open("a") as log:
            self.process = subprocess.Popen(self.arguments, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True, env=variables)

    def signal(self, number: int) -> None:
        self.process.send_signal(number)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def stop(self, seconds: float = 40) -> float:
        """Sends SIGTERM, and returns the time until the node has exited with 0."""
        started = time.monotonic()
        self.process.terminate()
        code = self.process.wait(seconds)
        check(code == 0, f"{self.name} stopped with exit code {code}:\n{self.log_tail()}")
        return time.monotonic() - started

    def arm(self, point: str) -> None:
        """Arms a fail point with a line as crates/base/failpoint describes it, in a cluster `with_fail_points`."""
        staged = self.fail_points.with_suffix(".staged")
        staged.write_text(f"{point}\n")
        staged.rename(self.fail_points)

    def hit_point(self) -> str:
        """Returns the line of the armed fail point once it was hit, and an empty text until then."""
        mark = self.fail_points.with_suffix(".points.hit")
        return mark.read_text() if mark.exists() else ""

    def disarm(self) -> None:
        self.fail_points.unlink(missing_ok=True)
        self.fail_points.with_suffix(".points.hit").unlink(missing_ok=True)

    @property
    def api(self) -> Api:
        return Api(self.host, self.http, self.token)

    def readiness(self) -> tuple[int, str]:
        """Returns the status and the text of `/readyz`. The status is 0 if the node does not answer."""
        response = Http(self.host, self.http, seconds=3).request("GET", "/readyz")
        return response.status, response.text

    def is_ready(self) -> bool:
        if self.process.poll() is not None:
            raise Failure(f"{self.name} ended with {self.process.returncode}:\n{self.log_tail()}")
        return self.readiness()[0] == 200

    def is_synced(self) -> bool:
        return Http(self.host, self.http, seconds=3).request("GET", "/syncedz").status == 200

    def status(self) -> Json:
        return replace(self.api, seconds=30).get("/status")

    def session(self, client: str) -> str:
        """Returns the API's description of a session as text, or its error."""
        return replace(self.api, seconds=3).attempt("GET", path("sessions", client)).text

    def alarms(self) -> set[tuple[str, str | None]]:
        """Returns the kind and the subject of each alarm."""
        return {(alarm["kind"], alarm["subject"]) for alarm in self.api.alarms()}

    def leads(self) -> set[str]:
        """Returns the names of the Raft groups that the node leads."""
        return {group["group"] for group in self.status()["groups"] if group["leading"]}

    def replicas(self) -> set[str]:
        """Returns the names of the Raft groups that have a replica on the node."""
        return {group["group"] for group in self.status()["groups"]}

    @property
    def ctl_variables(self) -> dict[str, str]:
        """The environment in which `magpie ctl` reaches this node."""
        return {"MAGPIE_HTTP_LISTEN": f"{self.host}:{self.http}", "MAGPIE_API_TOKEN": self.token}

    def ctl(self, *arguments: object, magpie: Path | None = None, variables: dict[str, str] | None = None, **options: Any) -> subprocess.CompletedProcess[str]:
        """Runs `magpie ctl` against this node, with the options of `programs.run`."""
        return programs.run([magpie or self.magpie, "ctl", *arguments], variables=self.ctl_variables | (variables or {}), **options)

    def ctl_json(self, *arguments: object, **options: Any) -> Any:
        return json.loads(self.ctl("--json", *arguments, **options).stdout)

    def log_tail(self, lines: int = 25) -> str:
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-lines:])

    def await_log(self, *texts: str, seconds: float = 30) -> list[str]:
        return await_log([self], *texts, seconds=seconds)

    def cpu_s(self) -> float:
        return cpu_s(self.process.pid)

    def memory_bytes(self, field: str = "VmRSS") -> int:
        """Returns a field of `/proc/PID/status`. The peak is `VmHWM`."""
        found = re.search(rf"{field}:\s+(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())
        if not found:
            raise Failure(f"{self.name} has ended")
        return int(found[1]) << 10


def cpu_s(pid: int) -> float:
    """Returns the CPU time of a process, in the resolution of the scheduler. The clock's id is that of `clock_getcpuclockid`."""
    return time.clock_gettime((~pid << 3) | 2)


def await_log(among: Sequence[Node], *texts: str, seconds: float) -> list[str]:
    """Waits until one of the nodes has logged a line with all these texts, and returns all such lines so far.

    A node may write a line after its event has become visible, so a test must not read the log only once.
    """
    def read() -> list[str]:
        lines = (line for node in among for line in node.log.read_text(errors="replace").splitlines())
        return [line for line in lines if all(text in line for text in texts)]

    try:
        wait_until(f"a line with {texts} is logged", seconds, read)
    except Failure as error:
        tails = "".join(f"\n-- the last lines of {node.name}\n{node.log_tail()}" for node in among)
        raise Failure(f"{error}{tails}") from None
    return read()
