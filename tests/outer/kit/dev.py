"""`magpie dev`, as a developer starts it."""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kit.api import Http
from kit.cluster import READY_WITHIN_S
from kit.ports import can_connect, free_ports
from kit.programs import Program, running
from report import check


@dataclass(frozen=True)
class Dev:
    program: Program
    mqtt: range
    http: range

    def is_ready(self) -> bool:
        return all(Http("127.0.0.1", port, seconds=3).request("GET", "/readyz").status == 200 for port in self.http)

    def stop(self) -> float:
        """Presses Ctrl-C, and returns the time until the program has exited with 0."""
        started = time.monotonic()
        self.program.process.send_signal(signal.SIGINT)
        code = self.program.process.wait(40)
        check(code == 0, f"magpie dev ended with exit code {code}:\n{self.program.log.read_text(errors='replace')[-4000:]}")
        for port in (*self.mqtt, *self.http):
            check(not can_connect(port), f"something still listens on port {port}")
        return time.monotonic() - started


@contextlib.contextmanager
def developing(magpie: Path, variables: dict[str, str]) -> Iterator[Dev]:
    base = free_ports(9)
    command = [magpie, "dev", "--mqtt-port", base, "--http-port", base + 3, "--cluster-port", base + 6]
    with (
        tempfile.NamedTemporaryFile(prefix="magpie-dev-", suffix=".log") as log,
        running(command, Path(log.name), start_new_session=True, env=os.environ | variables) as program,
    ):
        try:
            dev = Dev(program, range(base, base + 3), range(base + 3, base + 6))
            program.wait_until("magpie dev is ready", dev.is_ready, READY_WITHIN_S)
            yield dev
        finally:
            # After Ctrl-C, it removes its data directories.
            program.process.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                program.process.wait(20)
