"""A Mosquitto broker that runs as a child process."""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path

from kit.programs import Program, running


@contextlib.contextmanager
def mosquitto(home: Path, port: int, settings: str = "", listener: str = "") -> Iterator[Program]:
    """Accepts anonymous clients on loopback. `settings` are further lines of its configuration, and `listener` those of its listener."""
    config = home / f"mosquitto-{port}.conf"
    # If root starts Mosquitto, it would otherwise switch to a user that cannot use the files in `home`.
    config.write_text(f"{settings}\nuser root\nlistener {port} 127.0.0.1\nallow_anonymous true\n{listener}\n")
    with running([shutil.which("mosquitto") or "/usr/sbin/mosquitto", "-c", config], config.with_suffix(".log")) as program:
        program.await_output("running")
        yield program
