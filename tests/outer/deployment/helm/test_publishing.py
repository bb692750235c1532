"""`deploy/release/publish`, with the real Helm and with mocks of docker and gh."""

import shutil
import subprocess
from pathlib import Path

import pytest

from deployment.helm.mocks import mocking
from kit import ROOT
from kit.programs import output, run

pytestmark = pytest.mark.default

IMAGE = "registry.example/owner/magpiemq"
ARCHITECTURES = ("amd64", "arm64")
# Records its command line, and fails if that begins with $FAILING.
MOCK = """
call="${0##*/} $*"
echo "$call" >>"$CALLS"
case $call in "$FAILING"*) exit 1 ;; esac
"""


def publish(home: Path, failing: str) -> tuple[subprocess.CompletedProcess[str], list[str]]:
    """Publishes a copy of the tree as released. Returns the mocks' calls, with V for the version."""
    version = output([ROOT / "deploy/release/version"]).strip()
    for part in ("deploy/release", "deploy/helm"):
        shutil.copytree(ROOT / part, home / part)
    shutil.copy(ROOT / "Cargo.toml", home)
    (home / "CHANGELOG.md").write_text(f"## {version}\n")
    for it in ARCHITECTURES:
        for name in (f"magpiemq-{version}-linux-{it}.tar.gz", f"magpiemq-{version}-image-{it}.tar.gz", f"magpiemq_{version}_{it}.deb"):
            (home / name).touch()
    calls = home / "calls"
    calls.touch()
    variables = mocking(home, docker=MOCK, gh=MOCK) | {"CALLS": str(calls), "FAILING": failing}
    done = run([home / "deploy/release/publish", f"v{version}", home, IMAGE], code=None, variables=variables)
    return done, calls.read_text().replace(version, "V").splitlines()


def test_publish_joins_the_images_of_both_architectures(tmp_path):
    done, calls = publish(tmp_path, failing="docker manifest")
    assert done.returncode == 0, f"it failed after {calls}: {done.stderr}"
    images = [f"{IMAGE}:V-{it}" for it in ARCHITECTURES]
    expected = [*(f"docker push --quiet {it}" for it in images), f"docker buildx imagetools create --tag {IMAGE}:V {' '.join(images)}"]
    assert [it for it in calls if it in expected] == expected and calls[-1].startswith("gh release create vV "), f"it ran {calls}"


@pytest.mark.parametrize(("failing", "forbidden"), [("docker buildx", "docker push"), ("docker buildx imagetools", "gh release")])
def test_publish_pushes_nothing_without_buildx_and_releases_nothing_without_the_image(tmp_path, failing, forbidden):
    done, calls = publish(tmp_path, failing)
    assert done.returncode != 0 and calls and calls[-1].startswith(failing), f"it did not stop at {failing}: {calls} {done.stderr}"
    assert not any(it.startswith(forbidden) for it in calls), f"it ran {calls}"
