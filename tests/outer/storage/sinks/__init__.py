"""Sinks: signed CloudEvents, PostgreSQL through the manual's receiver, Kafka and MQTT brokers, while nodes and receivers fail.

    python tests/outer/sinks --magpie target/release/magpie [--long] [--only TEXT]

The faults are those of `durable.py`. Network partitions and power loss need root, and are skipped without it.
"""

import argparse
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import bridges
import formats
import receivers
import under_faults

from report import Suite


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help="every fault of the durability suite, bridges under faults, the limits of Kafka, and tansu")
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    arguments = parser.parse_args()
    # Ends the nodes and servers in order.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    suite = Suite("sinks", arguments.seed)
    cases = formats.CASES | receivers.CASES | (receivers.LONG_CASES if arguments.long else {})
    formats.run(suite, arguments.magpie.resolve(), {name: case for name, case in cases.items() if arguments.only in name})
    bridges.run(suite, arguments.magpie.resolve(), arguments.only, arguments.long)
    under_faults.run(suite, arguments.magpie.resolve(), arguments.only, arguments.long)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
