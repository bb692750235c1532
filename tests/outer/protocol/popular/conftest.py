"""Popular clients and nginx work with three nodes as their users expect.

    python tests/outer/popular --magpie target/release/magpie [--only TEXT]
    python tests/outer/popular --mosquitto    # checks the expectations: runs the cases that Mosquitto must pass too
"""

import argparse
import sys
from collections.abc import Callable, Mapping
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import bursts
import logs
import nginx
import overlap
import slow_link

from compare_brokers import mosquitto
from nodes import CALM, Cluster
from report import Suite

Cases = Mapping[str, Callable[..., str | None]]

# These take three MQTT ports, one per node.
PORTABLE = {**overlap.PORTABLE, **bursts.PORTABLE, **slow_link.PORTABLE}
# These take the cluster.
MAGPIE_ONLY = {**overlap.MAGPIE_ONLY, **slow_link.MAGPIE_ONLY, **logs.MAGPIE_ONLY}
MOSQUITTO_DEFAULTS = "listener {port} 127.0.0.1\nallow_anonymous true\n"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    broker = parser.add_mutually_exclusive_group(required=True)
    broker.add_argument("--magpie", type=Path)
    broker.add_argument("--mosquitto", action="store_true")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    arguments = parser.parse_args()
    suite = Suite("popular", arguments.seed)

    def selected(cases: Cases) -> Cases:
        return {name: case for name, case in cases.items() if arguments.only in name}

    def run(cases: Cases, argument: object) -> None:
        for name, case in selected(cases).items():
            suite.step(name, case, argument)

    if arguments.mosquitto:
        with mosquitto(MOSQUITTO_DEFAULTS) as port:
            run(PORTABLE, [port] * 3)
        return suite.end()
    magpie = arguments.magpie.resolve()
    if selected(PORTABLE | MAGPIE_ONLY):
        with Cluster(magpie, defaults=CALM) as cluster:
            run(PORTABLE, [node.mqtt for node in cluster.nodes])
            run(MAGPIE_ONLY, cluster)
    if selected(nginx.CASES):
        with nginx.site(magpie) as site:
            run(nginx.CASES, site)
    return suite.end()


if __name__ == "__main__":
    raise SystemExit(main())
