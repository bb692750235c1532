"""What the simulation does not cover of chats, edits, scheduled messages and the check before publish, on three nodes.

    python tests/outer/chats --magpie target/release/magpie [--long]
"""

import argparse
import sys
import tempfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import amendments
import checks
import devices
import lists
import mentions
import truth
from rig import started

from nodes import CALM
from report import Suite


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help="all cases, with the default timeouts and partitions")
    arguments = parser.parse_args()
    suite, service = Suite("chats", arguments.seed), checks.Service()
    with tempfile.NamedTemporaryFile("w") as token:
        print(checks.TOKEN, file=token, flush=True)
        check = {"URL": f"http://127.0.0.1:{service.server_port}/", "FILTERS": "chat/checked/#", "TOKEN_FILE": token.name, "TIMEOUT": f"{checks.TIMEOUT_S}s"}
        settings = amendments.SETTINGS | truth.SETTINGS | devices.SETTINGS | {f"PUBLISH_CHECK__{name}": value for name, value in check.items()}
        with started(arguments.magpie.resolve(), 3, {} if arguments.long else CALM, **settings) as cluster:
            for name, case in (lists.CASES | amendments.CASES | truth.CASES | devices.CASES | mentions.CASES).items():
                if arguments.long or case is not truth.popular_post:
                    suite.step(name, case, cluster)
            for name, checked in checks.CASES.items():
                suite.step(name, checked, cluster, service)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
