"""Runs other programs, with a time limit."""

import os
import shlex
import subprocess
from collections.abc import Iterable
from typing import Any

from report import Failure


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
