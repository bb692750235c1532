"""The Helm chart, and the backup schedules of all kinds of installation.

    python tests/outer/helm --magpie target/release/magpie [--long] [--only TEXT]

Needs root, and helm, kubectl, docker-compose, promtool, ip, age-keygen and OpenSSL on the PATH, but no Docker daemon. --long also needs etcd and
the servers of Kubernetes, and repeats its cases with the binary that OLDER_HELM names.
"""

import argparse
import os
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import alerts
import dependency
import publishing
import releases
import rendering
import restores
import schedules
import spellings
from control_plane import ControlPlane

from report import Suite


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", metavar="TEXT", default="", help="cases whose name contains this")
    parser.add_argument("--long", action="store_true", help="also install and upgrade against an API server")
    arguments = parser.parse_args()
    # .ci/tools installs helm and kubectl there.
    os.environ["PATH"] = f"{Path(sys.prefix) / 'bin'}:{os.environ['PATH']}"
    suite = Suite("helm", arguments.seed)
    for name, case in (rendering.CASES | spellings.CASES | dependency.CASES | alerts.CASES | restores.CASES | schedules.CASES | publishing.CASES).items():
        if arguments.only in name:
            suite.step(name, case, arguments.magpie.resolve())
    cases = {name: case for name, case in releases.CASES.items() if arguments.long and arguments.only in name}
    if cases:
        if not os.environ.get("OLDER_HELM"):
            suite.skip("the releases with the previous major version of Helm", "OLDER_HELM is not set")
        with ControlPlane() as plane:
            releases.prepare(plane)
            for helm in filter(None, ("helm", os.environ.get("OLDER_HELM"))):
                for name, case in cases.items():
                    namespace = releases.Namespace(plane, helm)
                    suite.step(f"Helm {namespace.helm_version}: {name}", case, namespace)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
