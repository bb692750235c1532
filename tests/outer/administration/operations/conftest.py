"""An operator changes and inspects a cluster of four nodes only through its load balancer.

    python tests/outer/operations --magpie target/debug/magpie

The steps share one cluster, and each builds on those before it.
"""

import argparse
import contextlib
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

from operations import cluster_wide, completeness, day, outages, pages, per_node
from operations.rig import Rig
from report import Suite


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    suite = Suite("operations", arguments.seed)
    with contextlib.ExitStack() as stack:
        rig = Rig(arguments.magpie.resolve(), stack)
        for module in (day, per_node, cluster_wide, pages, outages, completeness):
            # Other load balancers keep no route on one node, as ours does.
            rig.balancer = rig.shipped if module is day else rig.round_robin
            for name, step in module.STEPS.items():
                suite.step(name, step, rig)
    return suite.end()


if __name__ == "__main__":
    raise SystemExit(main())
