"""Chains of backups in a directory and in S3, their encryption, the record of erasures, and the verification of history files.

    python tests/outer/backups --magpie target/release/magpie [--long]

It needs `weed` of SeaweedFS, `age` and `age-keygen` on the PATH.
"""

import argparse
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import by_partition
import chains
import mistakes
import strict_s3
from rig import Operator
from s3 import serving

from nodes import CALM
from report import Suite

SHORT = (chains.disaster, chains.broken_links, chains.decayed_files, strict_s3.demands)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help="all cases, with the default timeouts")
    parser.add_argument("--only", default="", help="a part of the names of the cases to run")
    options = parser.parse_args()
    suite = Suite("backups", options.seed)
    with serving() as s3, tempfile.TemporaryDirectory(prefix="magpie-backups-") as home:
        operator = Operator(options.magpie.resolve(), Path(home), s3.environment, {} if options.long else CALM)
        for name, case in (chains.CASES | by_partition.CASES | mistakes.CASES | strict_s3.CASES).items():
            if options.only in name and (options.long or case in SHORT):
                suite.step(name, case, operator, s3)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
