"""The options and fixtures of all suites."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from random import Random, SystemRandom

import pytest

from kit import OUTER, ROOT
from kit.runner.results import Result


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("MagpieMQ")
    debug_build = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "debug/magpie"
    group.addoption("--magpie", type=Path, default=debug_build, help="the binary under test; by default the debug build")
    group.addoption("--baseline", type=Path, help="an older binary, for the tests and benchmarks that compare with one")
    group.addoption("--long", action="store_true", help="also run the long tests, and use the larger loads")
    group.addoption("--seed", type=int, default=SystemRandom().randrange(1 << 32), help="repeats the random choices, but not the timing")
    group.addoption("--set", action="append", default=[], metavar="NAME=VALUE", help="changes a parameter that a test reads with the fixture `parameter`")
    group.addoption("--list-suites", type=Path, metavar="FILE", help="write each suite with its markers to a file, and run nothing")


def pytest_report_header(config: pytest.Config) -> str:
    return f"seed: {config.option.seed}, binary: {config.option.magpie}"


@pytest.fixture(scope="session")
def magpie(pytestconfig: pytest.Config) -> Path:
    binary = pytestconfig.option.magpie.resolve()
    if not binary.is_file():
        pytest.exit(f"{binary} does not exist: run `cargo build`, or pass --magpie=BINARY", returncode=2)
    return binary


@pytest.fixture(scope="session")
def baseline(pytestconfig: pytest.Config) -> Path | None:
    return pytestconfig.option.baseline and pytestconfig.option.baseline.resolve()


@pytest.fixture(scope="session")
def long(pytestconfig: pytest.Config) -> bool:
    return pytestconfig.option.long


@pytest.fixture(scope="session")
def seed(pytestconfig: pytest.Config) -> int:
    return pytestconfig.option.seed


@pytest.fixture(scope="module")
def random(seed: int) -> Random:
    return Random(seed)


@pytest.fixture(scope="session")
def parameter(pytestconfig: pytest.Config):
    """`parameter("rounds", 5)` is 5, or the value of `--set rounds=8` in the type of the default."""
    given = dict(pair.split("=", 1) for pair in pytestconfig.option.set)
    known = set()

    def read(name, default):
        known.add(name)
        return type(default)(given[name]) if name in given else default

    yield read
    assert known >= set(given), f"--set names an unknown parameter; the selected tests have {sorted(known)}"


@pytest.fixture
def script(request: pytest.FixtureRequest, magpie: Path, seed: int) -> Callable[..., None]:
    """`script("durable", "--all")` runs a suite that is older than this package, and reports each of its cases.

    `--set only=TEXT` becomes the script's own option `--only`, and likewise for its other options.
    """

    def run(name: str, *flags: str) -> None:
        flags += tuple(f"--{pair}" for pair in request.config.option.set)
        command = [sys.executable, "-B", "-u", OUTER / f"{name}.py", "--magpie", magpie, "--seed", str(seed), *flags]
        line = ""
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True, start_new_session=True) as process:
            try:
                for line in process.stdout:
                    print("   ", line, end="", flush=True)
                    if case := case_in(line):
                        request.node.user_properties.append(("case", case))
                process.wait()
            finally:
                interrupt(process)
        assert process.returncode == 0 and re.fullmatch(r"\d+ passed, 0 failed, \d+ skipped\n", line), f"{name} exited with {process.returncode}: {line}"

    return run


def case_in(line: str) -> tuple[str, Result] | None:
    """Reads a line of `report.Suite`."""
    if found := re.match(r"(ok|FAILED) +(.*?) \(([\d.]+) s\)", line):
        return found[2], Result("passed" if found[1] == "ok" else "failed", float(found[3]))
    if found := re.match(r"SKIPPED (.*): (.*)", line):
        return found[1], Result("skipped", reason=found[2])
    return None


def interrupt(process: subprocess.Popen[str]) -> None:
    """Gives a script that is still running a minute to end its nodes."""
    process.send_signal(signal.SIGINT)
    try:
        process.wait(60)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
