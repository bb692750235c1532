#!/usr/bin/env python3
"""What deploy/ offers beside the compose file, tried as its users do: the Debian package, the manifests for Kubernetes, alerts and dashboard.

    tests/outer/install.py --magpie target/release/magpie [--only TEXT]

Needs Docker, for all but the alerts and the dashboard.
"""

import argparse
import sys
from pathlib import Path

import install_kubernetes
import install_monitoring
import install_package
from report import Suite


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    parser.add_argument("--long", action="store_true", help="also the rollout of pods")
    arguments = parser.parse_args()
    suite = Suite("install", arguments.seed)
    cases = install_monitoring.CASES | install_package.CASES | install_kubernetes.CASES
    for name, case in (cases | install_kubernetes.LONG_CASES if arguments.long else cases).items():
        if arguments.only in name:
            suite.step(name, case, arguments.magpie.resolve())
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
