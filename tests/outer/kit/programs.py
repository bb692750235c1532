"""Runs other programs, with a time limit or in the background."""

import contextlib
import os
import shlex
import subprocess
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kit import CACHE
from report import Failure, check, wait_until


def run(
    command: Iterable[object], seconds: float = 120, code: int | None = 0, stdin: str = "", variables: dict[str, str] | None = None, **options: Any
) -> subprocess.CompletedProcess[str]:
    """Fails unless the program exits with `code`; `None` accepts any code. The `variables` are added to the environment."""
    words = [str(word) for word in command]
    environment = dict(options.pop("env", os.environ)) | (variables or {})
    done = subprocess.run(words, input=stdin, env=environment, capture_output=True, text=True, timeout=seconds, check=False, **options)
    if code is not None and done.returncode != code:
        tail = "\n".join((done.stdout + done.stderr).splitlines()[-25:])
        raise Failure(f"{shlex.join(words)} exited with {done.returncode}, and not {code}:\n{tail}")
    return done


def output(command: Iterable[object], seconds: float = 120, **options: Any) -> str:
    return run(command, seconds, **options).stdout


def output_or_none(command: Iterable[object]) -> str | None:
    try:
        return output(command, 30).strip()
    except (Failure, OSError):
        return None


def from_conda(name: str, *packages: str) -> Path:
    """Installs packages of conda-forge into a directory of the cache, and returns that directory."""
    run(["micromamba", "create", "--yes", "--quiet", "--prefix", CACHE / name, "--override-channels", "--channel", "conda-forge", *packages], 900)
    return CACHE / name


@dataclass(frozen=True)
class Program:
    process: subprocess.Popen[bytes]
    log: Path

    def wait_until(self, what: str, condition: Callable[[], object], seconds: float = 120) -> None:
        """Fails at once if the program exits. A failure includes the end of the program's output."""
        try:
            wait_until(what, seconds, lambda: self.process.poll() is not None or condition())
            check(self.process.poll() is None, f"{what}: the program exited with {self.process.returncode}")
        except Failure as error:
            raise Failure(f"{error}\n{self.log.read_text(errors='replace')[-1000:]}") from None

    def await_output(self, text: str, seconds: float = 20) -> None:
        """The text may be the program's last words."""
        def is_written() -> bool:
            return text in self.log.read_text(errors="replace")

        try:
            self.wait_until(f"{self.log.name} has {text!r}", is_written, seconds)
        except Failure:
            if self.process.poll() is None or not is_written():
                raise


@contextlib.contextmanager
def running(command: Iterable[object], log: Path, **options: Any) -> Iterator[Program]:
    """Runs a program in the background, with its output in the file `log`, and kills it at the end of the block."""
    words = [str(word) for word in command]
    options.setdefault("stdin", subprocess.DEVNULL)
    with log.open("w") as file, subprocess.Popen(words, stdout=file, stderr=file, **options) as process:
        try:
            yield Program(process, log)
        finally:
            process.kill()
