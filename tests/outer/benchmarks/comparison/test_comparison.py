"""Measures MagpieMQ beside whichever of Mosquitto, FlashMQ and NATS is installed, and writes the figures into the manual and the README.

    python -B tests/outer/benchmarks --magpie target/release/magpie [--pgo target/pgo/magpie]

It needs matplotlib and an idle machine. Each round runs all brokers in turn, on new nodes, and each figure is the median of the rounds.
"""

import argparse
import statistics
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import brokers
import pages
from scenarios import BOTH_BUILDS, SCENARIOS, Figures

from report import say


def median(runs: list[Figures | None]) -> Figures | None:
    """None if any run failed."""
    good = [it for it in runs if it]
    return {key: statistics.median(it[key] for it in good) for key in good[0]} if len(good) == len(runs) else None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, type=Path, help="the binary, which also generates the load")
    parser.add_argument("--pgo", type=Path, help="the binary of deploy/pgo/build, to show beside it")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3, help="of one run")
    options = parser.parse_args()
    magpie = options.magpie.resolve()
    if not magpie.is_file():
        parser.error(f"{options.magpie} does not exist: build it with `cargo build --release`")
    if options.pgo and not options.pgo.is_file():
        parser.error(f"{options.pgo} does not exist: build it with `deploy/pgo/build`")
    if min(options.rounds, options.seconds) < 1:
        parser.error("--rounds and --seconds must be at least 1")
    installed = brokers.installed(magpie, options.pgo and options.pgo.resolve())
    results: pages.Results = {}
    for scenario in SCENARIOS:
        taking_part = [it for it in installed if it.name in scenario.brokers and it.nodes_max >= scenario.nodes]
        rounds = [[scenario.measure(it, magpie, options.seconds) for it in taking_part] for _ in range(options.rounds)]
        for broker, runs in zip(taking_part, zip(*rounds, strict=True), strict=True):
            figures = results[scenario, broker.name] = median(list(runs))
            say(f"{scenario.title}, {broker.name}: {', '.join(f'{key} {value:,.2f}' for key, value in figures.items()) if figures else 'failed'}")
        if any(results.get((scenario, name), {}) is None for name in BOTH_BUILDS):
            sys.exit("no page was changed, because MagpieMQ failed")
    pages.write(installed, results, f"medians of {options.rounds} alternating runs of {options.seconds} s")


if __name__ == "__main__":
    main()
