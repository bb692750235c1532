"""Operators can rotate the cluster secret and enable TLS without downtime, and are protected from slips.

    python tests/outer/guards --magpie target/release/magpie [--only TEXT]
"""

import argparse
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import procedures
import slips

from nodes import Cluster
from report import Suite


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    arguments = parser.parse_args()
    suite = Suite("guards", arguments.seed)
    for module in (procedures, slips):
        cases = {name: case for name, case in module.CASES.items() if arguments.only in name}
        if not cases:
            continue
        cluster = Cluster(arguments.magpie.resolve(), flags=("--partitions", "4"))
        procedures.configure(cluster)
        with cluster:
            for name, case in cases.items():
                suite.step(name, case, cluster)
    return suite.end()


if __name__ == "__main__":
    raise SystemExit(main())
