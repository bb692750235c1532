"""Runs the demonstration of the README and of the Korean page as it is printed: a message survives the node that accepted it."""

import re
from pathlib import Path

import pytest

from kit import manual, programs
from kit.dev import developing


@pytest.mark.parametrize("page", ["../README.md", "ko/README.md"])
def test_the_message_survives_the_killed_node(magpie: Path, tmp_path: Path, page: str) -> None:
    ((commands, shown),) = [step for step in manual.steps(page) if "kill -9 PID" in step[0]]
    build = tmp_path / "target" / "debug"
    build.mkdir(parents=True)
    (build / "magpie").symlink_to(magpie.resolve())
    with developing(magpie, {}) as dev:
        dev.program.await_output("Ctrl-C stops everything", 60)
        (kill,) = re.findall(r"kill -9 \d+", dev.program.log.read_text())
        commands = re.sub(r"(?<=-p )\d+", lambda port: str(dev.mqtt[int(port[0]) - 1883]), commands).replace("kill -9 PID", kill)
        assert programs.output(["bash", "-ec", commands], cwd=tmp_path) == shown
        dev.program.await_output("node3 was killed by signal 9")
