"""Moves a messenger in from PostgreSQL as the manual says, and random chats in and out again.

    python tests/outer/database --magpie target/release/magpie [--long]
"""

import argparse
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import cutover
import round_trip

from report import Suite


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help="round trips with twenty consecutive seeds")
    arguments = parser.parse_args()
    magpie = arguments.magpie.resolve()
    suite = Suite("database", arguments.seed)
    suite.step("the guide works as printed, and the chat library shows what SQL gives", cutover.run, magpie, suite.seed)
    for seed in range(suite.seed, suite.seed + (20 if arguments.long else 1)):
        suite.step(f"import, restore, dump and import give the model's chats, seed {seed}", round_trip.run, magpie, seed)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
