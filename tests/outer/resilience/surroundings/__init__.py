#!/usr/bin/env python3
"""Nodes on ordinary machines: full disks, few descriptors, slow name servers, changed addresses, settings from a web page.

    tests/outer/surroundings.py --magpie target/release/magpie [--only TEXT]
"""

import argparse
from pathlib import Path

import surroundings_disks
import surroundings_logins
import surroundings_peers
from report import Suite


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    arguments = parser.parse_args()
    suite = Suite("surroundings", arguments.seed)
    for module in (surroundings_disks, surroundings_peers, surroundings_logins):
        for name, case in module.CASES.items():
            if arguments.only in name:
                suite.step(name, case, arguments.magpie.resolve())
    return suite.end()


if __name__ == "__main__":
    raise SystemExit(main())
