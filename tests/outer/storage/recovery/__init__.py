"""Clusters are destroyed and restored: from a backup, from surviving nodes, from released data formats, and by the runbook.

    python tests/outer/recovery --magpie target/release/magpie [--only TEXT] [--long]
"""

import argparse
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import formats
import offline
import runbook
import under_load

from report import Suite

# Each case takes the options of the suite.
CASES = {**offline.CASES, **formats.CASES, **under_load.CASES, **runbook.CASES}
# These take a minute each, for which the default run has no time. The binary's tests restore to more partitions without a load.
LONG = ("of five", "restored to 32")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=lambda path: Path(path).resolve(), required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    parser.add_argument("--long", action="store_true", help="longer loads, during which logs are trimmed, and three rounds of them")
    options = parser.parse_args()
    # Nodes must not outlive this process.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    suite = Suite("recovery", options.seed)
    options.random = suite.random
    repeated = list(under_load.CASES.items()) * 2 if options.long else []
    for name, case in [*CASES.items(), *repeated]:
        if options.only in name and (options.long or options.only or not any(words in name for words in LONG)):
            suite.step(name, case, options)
    return suite.end()


if __name__ == "__main__":
    raise SystemExit(main())
