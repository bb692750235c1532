"""Runs `magpie ctl` as a script does, or on a terminal."""

import os
import pty
import subprocess

from kit.cluster import Node

QUESTION = "[y/N]"


def ctl(node: Node, line: str | list[str], code: int = 0, answer: str | None = None) -> str:
    """Runs `magpie ctl`, checks its exit code, and returns its output. With an `answer`, it runs on a terminal where that is typed."""
    words = line.split() if isinstance(line, str) else line
    if answer is None:
        done = node.ctl(*words, code=code, stdin="password\n", env={}, seconds=90)
        return done.stdout + done.stderr
    ours, theirs = pty.openpty()
    os.write(ours, f"{answer}\n".encode())
    done = subprocess.run([node.magpie, "ctl", *words], stdin=theirs, stdout=theirs, stderr=theirs, env=node.ctl_variables, timeout=90, check=False)
    os.write(theirs, b"\0")
    text = ""
    while not text.endswith("\0"):
        text += os.read(ours, 65536).decode()
    os.close(ours)
    os.close(theirs)
    assert done.returncode == code, f"ctl {line}: {text}"
    return text


def says(text: str, *parts: str) -> None:
    assert [part for part in parts if part not in text] == [], text
