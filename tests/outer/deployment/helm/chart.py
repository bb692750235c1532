"""The chart, the sets of values that the tests share, and the objects that Helm renders."""

import atexit
import contextlib
import functools
import re
import shutil
import tempfile
import textwrap
from pathlib import Path

import pytest

from deployment.manifests import by_name
from kit import ROOT
from kit.programs import output, output_or_none
from report import Failure, check

CHART = ROOT / "deploy" / "helm" / "magpie"
COMMITS = {"0.4.0": "42aecb3bda5b7de6660151e7cf2770d33903c4b2", "0.7.0": "92c806f6ceff56e0d2872d0c70bd57b089344f75"}
# The only required value, set as in the plain manifests.
IMAGE = ["--set", "image.repository=magpiemq"]


def value_sets():
    """The text of each values file, by name. One is the example in the manual."""
    files = {file.stem: file.read_text() for file in sorted(Path(__file__).with_name("values").glob("*.yaml"))}
    return {"defaults": "{}", "manual": example("values.yaml"), **files}


def manual():
    return (ROOT / "docs" / "guides" / "kubernetes.md").read_text()


def example(title):
    """The YAML block of the manual that begins with this comment."""
    return textwrap.dedent(re.search(rf"```yaml\n( *# {re.escape(title)}\n.*?) *```", manual(), re.DOTALL)[1])


@functools.cache
def scratch():
    directory = tempfile.mkdtemp(prefix="magpie-outer-")
    atexit.register(shutil.rmtree, directory)
    return Path(directory)


@functools.cache
def released_chart(version):
    """That chart, from the history of the repository. Skips the test in a shallow clone that lacks it."""
    shallow = output(["git", "rev-parse", "--is-shallow-repository"], 30, cwd=ROOT).strip() == "true"
    if shallow and output_or_none(["git", "-C", str(ROOT), "cat-file", "-e", COMMITS[version]]) is None:
        pytest.skip(f"this shallow clone does not have chart {version}")
    archive = str(scratch() / f"{version}.tar")
    output(["git", "archive", "--prefix", f"{version}/", "--output", archive, COMMITS[version], "deploy/helm", "deploy/monitoring"], 60, cwd=ROOT)
    output(["tar", "--extract", "--file", archive], 60, cwd=scratch())
    return scratch() / version / "deploy" / "helm" / "magpie"


@contextlib.contextmanager
def refused(expected):
    """Checks that Helm fails with this message."""
    with pytest.raises(Failure) as raised:
        yield
    check(expected in str(raised.value).partition("Error:")[2], f"it is refused for another reason: {raised.value}")


def helm(*arguments, values="{}", binary="helm", **keywords):
    with tempfile.NamedTemporaryFile("w", prefix="magpie-outer-", suffix=".yaml", encoding="utf-8") as file:
        file.write(values)
        file.flush()
        return output([binary, *arguments, *IMAGE, "--values", file.name], 120, **keywords)


@functools.cache
def rendered(values="{}", chart=CHART, flags=""):
    """The objects of a release named magpie. Callers must not change them."""
    return by_name(helm("template", "magpie", chart, "--namespace", "chat", *flags.split(), values=values))
