"""Compiles the image with the profile `release`, and copies its binary to a file: `python -m deployment.compose.build FILE`."""

import sys
from pathlib import Path

from deployment.compose.project import Compose
from kit import ROOT
from kit.programs import output, output_or_none


def build(binary):
    output([f"{ROOT}/.ci/images", "rust"], 900)
    with Compose("build", "docker-compose") as compose:
        compose.set(PROFILE="release", MAGPIE_COMMIT=output_or_none(["git", "-C", ROOT, "rev-parse", "--short=10", "HEAD"]) or "")
        compose.run("build", "node1", seconds=2700)
    binary.parent.mkdir(parents=True, exist_ok=True)
    container = output(["docker", "create", "magpiemq:local"], 30).strip()
    try:
        output(["docker", "cp", f"{container}:/usr/local/bin/magpie", binary], 60)
    finally:
        output(["docker", "rm", "--volumes", container], 30)


if __name__ == "__main__":
    build(Path(sys.argv[1]))
