"""Runs other programs, with a time limit."""

import subprocess

from report import Failure


def output(command, seconds, **keywords):
    ran = subprocess.run(command, capture_output=True, text=True, timeout=seconds, stdin=subprocess.DEVNULL, check=False, **keywords)
    if ran.returncode:
        tail = "\n".join((ran.stdout + ran.stderr).splitlines()[-25:])
        raise Failure(f"{' '.join(command)} ended with {ran.returncode}:\n{tail}")
    return ran.stdout


def output_or_none(command):
    try:
        return output(command, 30).strip()
    except (Failure, OSError):
        return None
