"""`deploy/release/publish`, with the real Helm and with mocks of docker and gh."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from chart import ROOT

from report import check

IMAGE = "registry.example/owner/magpiemq"
ARCHITECTURES = ("amd64", "arm64")
# Records its command line, and fails if that begins with $FAILING.
MOCK = """#!/bin/sh
call="${0##*/} $*"
echo "$call" >>"$CALLS"
case $call in "$FAILING"*) exit 1 ;; esac
"""


def publish(failing: str) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Publishes a copy of the tree as released. Returns the mocks' calls, with V for the version."""
    version = subprocess.check_output([ROOT / "deploy/release/version"], text=True).strip()
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        home = Path(directory)
        for part in ("deploy/release", "deploy/helm"):
            shutil.copytree(ROOT / part, home / part)
        shutil.copy(ROOT / "Cargo.toml", home)
        (home / "CHANGELOG.md").write_text(f"## {version}\n")
        for it in ARCHITECTURES:
            for name in (f"magpiemq-{version}-linux-{it}.tar.gz", f"magpiemq-{version}-image-{it}.tar.gz", f"magpiemq_{version}_{it}.deb"):
                (home / name).touch()
        for tool in ("docker", "gh"):
            (home / tool).write_text(MOCK)
            (home / tool).chmod(0o755)
        calls = home / "calls"
        calls.touch()
        environment = {**os.environ, "PATH": f"{home}:{os.environ['PATH']}", "CALLS": str(calls), "FAILING": failing}
        command = [str(home / "deploy/release/publish"), f"v{version}", directory, IMAGE]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120, check=False)
        return done, calls.read_text().replace(version, "V").splitlines()


def one_image(_magpie: Path) -> None:
    done, calls = publish(failing="docker manifest")
    check(done.returncode == 0, f"it failed after {calls}: {done.stderr}")
    images = [f"{IMAGE}:V-{it}" for it in ARCHITECTURES]
    expected = [*(f"docker push --quiet {it}" for it in images), f"docker buildx imagetools create --tag {IMAGE}:V {' '.join(images)}"]
    check([it for it in calls if it in expected] == expected and calls[-1].startswith("gh release create vV "), f"it ran {calls}")


def stops_early(_magpie: Path) -> None:
    for failing, forbidden in (("docker buildx", "docker push"), ("docker buildx imagetools", "gh release")):
        done, calls = publish(failing)
        check(done.returncode != 0 and calls and calls[-1].startswith(failing), f"it did not stop at {failing}: {calls} {done.stderr}")
        check(not any(it.startswith(forbidden) for it in calls), f"it ran {calls}")


CASES = {
    "publish joins the images of both architectures": one_image,
    "publish pushes nothing without buildx, and releases nothing without the image": stops_early,
}
