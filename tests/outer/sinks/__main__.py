"""Sinks: signed CloudEvents, PostgreSQL through the manual's receiver, and Kafka, while nodes and receivers fail.

    python tests/outer/sinks --magpie target/release/magpie [--long] [--only TEXT]

The faults are those of `durable.py`. Network partitions and power loss need root, and are left out without it.
"""

import argparse
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import formats
import under_faults
from report import Suite


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help="every fault of the durability suite")
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    arguments = parser.parse_args()
    # Ends the nodes and servers in order.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    suite = Suite("sinks", arguments.seed)
    formats.run(suite, arguments.magpie.resolve(), arguments.only)
    under_faults.run(suite, arguments.magpie.resolve(), arguments.only, arguments.long)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
