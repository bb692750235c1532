"""The Compose files, as an operator uses them: the tutorial with `docker compose`, and an older installation with `docker-compose` 1.

    .ci/with-docker python tests/outer/compose --magpie target/debug/magpie
"""

import argparse
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import broker_cluster
import tutorial
from project import IMAGE, ROOT, Compose

from kit.programs import output, output_or_none
from report import Suite, say


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    binary = parser.add_mutually_exclusive_group(required=True)
    binary.add_argument("--magpie", help="the binary")
    binary.add_argument("--only-build", metavar="BINARY", type=Path, help="build the image with the profile release, and copy its binary to this file")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--only", choices=("tutorial", "cluster"), help="by default the tutorial, and both with --long")
    parser.add_argument("--long", action="store_true", help="the tutorial compiles its image, and has no .env; more faults; needs an optimized binary")
    arguments = parser.parse_args()
    if arguments.only_build:
        return build(arguments.only_build)
    suite = Suite("compose", arguments.seed)
    if not suite.step("an image is made from the binary", make_images, arguments):
        return suite.end()
    only = arguments.only or (None if arguments.long else "tutorial")
    for name, part, command in (("tutorial", tutorial, "docker compose"), ("cluster", broker_cluster, "docker-compose")):
        if only in (None, name):
            with Compose(name, command) as compose:
                failed = suite.failed
                part.run(suite, compose, arguments.long)
                if suite.failed > failed:
                    say(compose.logs())
    return suite.end()


def make_images(arguments):
    output([f"{ROOT}/.ci/images", "node", "python", *["rust"] * arguments.long], 900)
    output([f"{ROOT}/deploy/release/image", arguments.magpie, IMAGE], 600)


def build(binary):
    output([f"{ROOT}/.ci/images", "rust"], 900)
    with Compose("build", "docker-compose") as compose:
        compose.set(PROFILE="release", MAGPIE_COMMIT=output_or_none(["git", "-C", str(ROOT), "rev-parse", "--short=10", "HEAD"]) or "")
        compose.run("build", "node1", seconds=2700)
    binary.parent.mkdir(parents=True, exist_ok=True)
    container = output(["docker", "create", "magpiemq:local"], 30).strip()
    try:
        output(["docker", "cp", f"{container}:/usr/local/bin/magpie", str(binary)], 60)
    finally:
        output(["docker", "rm", "--volumes", container], 30)
    return 0


if __name__ == "__main__":
    sys.exit(main())
