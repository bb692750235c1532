"""Push events, client events and last seen on three nodes, of which some are killed.

    python tests/outer/push --magpie target/release/magpie [--long] [--only TEXT]
"""

import argparse
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import client_events
import push_events
from site_under_test import Site

from nodes import STEADY, Cluster
from report import Suite


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help="all cases, with the default timeouts and partitions")
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    arguments = parser.parse_args()
    suite = Suite("push", arguments.seed)
    for module in (push_events, client_events):
        cases = {name: case for name, case in module.CASES.items() if arguments.only in name and (arguments.long or case in module.SHORT)}
        if not cases:
            continue
        cluster = Cluster(arguments.magpie.resolve(), defaults={} if arguments.long else STEADY)
        for node in cluster.nodes:
            node.environment = {f"MAGPIE_CLUSTER__{key.upper()}": value for key, value in module.SETTINGS.items()}
        with cluster, Site(cluster, suite.random) as site:
            for name, case in cases.items():
                suite.step(name, case, site)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
