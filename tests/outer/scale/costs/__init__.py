"""What a large messenger's operations cost, as a table. Counts are checked; times are only printed.

    python tests/outer/costs --magpie target/release/magpie [--baseline OLDER] [--only NAME...]

A baseline, such as a release build of 0.5.0, gets a column of its own and need not meet the goals.
"""

import argparse
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import connects
import replication
from memberships import membership_bytes
from subscribing import subscribing
from table import Measurement, Table

from report import Suite

MEASUREMENTS: dict[str, Measurement] = {
    "connect": connects.messages,
    "connect-cpu": connects.cpu,
    "round-trips": connects.sequences,
    "absence": replication.absence,
    "tails": replication.tails,
    "takeover": replication.takeover,
    "watches": replication.watches,
    "subscribing": subscribing,
    "memberships": membership_bytes,
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--baseline", type=Path)
    parser.add_argument("--only", nargs="+", choices=MEASUREMENTS)
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    suite = Suite("costs", arguments.seed)
    table = Table()
    for name in arguments.only or MEASUREMENTS:
        if arguments.baseline:
            suite.step(f"{name}, baseline", table.add_baseline, MEASUREMENTS[name], arguments.baseline.resolve())
        suite.step(name, table.add, MEASUREMENTS[name], arguments.magpie.resolve())
    table.show()
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
