"""Runs every scenario, and then writes the pages. A `--baseline` runs in every scenario, and its figures are only printed.

`--set only=TEXT` runs the scenarios whose title has that text, and writes no page.
"""

import statistics
from pathlib import Path

import pytest

from benchmarks.comparison import brokers, pages
from benchmarks.comparison.scenarios import BOTH_BUILDS, SCENARIOS, Figures

pytestmark = pytest.mark.timeout(0)


def median(runs: list[Figures | None]) -> Figures | None:
    """None if any run failed."""
    good = [it for it in runs if it]
    return {key: statistics.median(it[key] for it in good) for key in good[0]} if len(good) == len(runs) else None


def test_comparison(magpie, baseline, parameter):
    pgo = parameter("pgo", "")
    count = parameter("rounds", 3)
    seconds = parameter("seconds", 3)
    only = parameter("only", "")
    assert not pgo or Path(pgo).is_file(), f"{pgo} does not exist: build it with `deploy/pgo/build`"
    assert min(count, seconds) >= 1, "rounds and seconds must be at least 1"
    installed = brokers.installed(magpie, Path(pgo).resolve() if pgo else None, baseline) + brokers.rabbitmq_if_installed()
    results: pages.Results = {}
    for scenario in (it for it in SCENARIOS if only in it.title):
        taking_part = [it for it in installed if scenario.takes(it)]
        rounds = [[scenario.measure(it, magpie, seconds) for it in taking_part] for _ in range(count)]
        for broker, runs in zip(taking_part, zip(*rounds, strict=True), strict=True):
            figures = results[scenario, broker.name] = median(list(runs))
            print(f"{scenario.title}, {broker.name}: {', '.join(f'{key} {value:,.2f}' for key, value in figures.items()) if figures else 'failed'}")
        assert all(results.get((scenario, name), {}) is not None for name in BOTH_BUILDS), "no page was changed, because MagpieMQ failed"
    if not only:
        pages.write([it for it in installed if it.name != brokers.BASELINE], results, f"medians of {count} alternating runs of {seconds} s")
