"""Nodes keep serving through a reconnect storm, the loss of very many clients and a partial network partition, and clients resume their TLS sessions on any of them.

    python tests/outer/availability --magpie target/release/magpie [--long] [--only TEXT]
"""

import argparse
import sys
from functools import partial
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import many_clients
import relay
import storm
import tickets

from report import Suite


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    parser.add_argument("--long", action="store_true", help="15,000 clients, also with tokens and without TLS, and a million in memory; it needs an idle machine")
    parser.add_argument("--many", type=int, metavar="COUNT", help="the number of in-memory clients; a million take 12 GiB")
    options = parser.parse_args()
    clients = 15_000 if options.long else 600
    cases = tickets.CASES | relay.CASES | {"storm: TLS": partial(storm.run, clients=clients), "a silent node": storm.freeze_one}
    cases["many clients: death"] = partial(many_clients.run, clients=options.many or (1_000_000 if options.long else 5_000), measures=options.long)
    if options.long:
        cases["many clients: drain"] = partial(many_clients.run, clients=options.many or 1_000_000, drains=True)
        cases |= {"storm: tokens": partial(storm.run, clients=clients, has_token=True), "storm: plain TCP": partial(storm.run, clients=clients, has_tls=False)}
    suite = Suite("availability", options.seed)
    for name, case in cases.items():
        if options.only in name:
            suite.step(name, case, options.magpie.resolve())
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
