"""Ends the output with the lines that `.ci/summary` reads: the time of each check, the skipped checks, and the totals."""

import signal
from collections import Counter
from dataclasses import dataclass

import pytest


@dataclass
class Result:
    outcome: str = "interrupted"
    seconds: float = 0
    reason: str = ""


results: dict[str, Result] = {}


def pytest_configure() -> None:
    # The fixtures must also end their processes when a time limit ends the run.
    signal.signal(signal.SIGTERM, signal.default_int_handler)


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    result = results.setdefault(report.nodeid, Result())
    result.seconds += report.duration
    if report.failed:
        result.outcome = "failed"
    elif report.skipped:
        result.outcome = "skipped"
        result.reason = report.longrepr[2].removeprefix("Skipped: ")
    elif report.when == "teardown" and result.outcome == "interrupted":
        result.outcome = "passed"
    # The cases of a script count in place of the test that has run it, unless only that test has failed.
    cases = [case for name, case in report.user_properties if name == "case"]
    if report.when == "teardown" and cases:
        if result.outcome == "passed" or any(case.outcome == "failed" for _, case in cases):
            del results[report.nodeid]
        results.update({f"{report.nodeid}::{number} {name}": case for number, (name, case) in enumerate(cases, 1)})


def pytest_unconfigure() -> None:
    if not results:
        return
    for name, result in results.items():
        print(f"SKIPPED {name}: {result.reason}" if result.outcome == "skipped" else f"TOOK {result.seconds:.1f} s {name}")
    totals = Counter(result.outcome for result in results.values())
    print(f"{totals['passed']} passed, {totals['failed'] + totals['interrupted']} failed, {totals['skipped']} skipped")
