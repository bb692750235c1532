"""The chart, the sets of values that the cases share, and the objects that Helm and Kustomize render."""

import atexit
import functools
import os
import re
import shutil
import tempfile
import textwrap
from pathlib import Path

import yaml

from kit.programs import output, output_or_none
from report import Failure, Skipped, check

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy" / "helm" / "magpie"
PLAIN = ROOT / "deploy" / "kubernetes"
FIRST_COMMIT = "42aecb3bda5b7de6660151e7cf2770d33903c4b2"
# The only required value, set as in the plain manifests.
IMAGE = ["--set", "image.repository=magpiemq"]


def value_sets():
    """The text of each values file, by name. One is the example in the manual."""
    files = {file.stem: file.read_text() for file in sorted(Path(__file__).with_name("values").glob("*.yaml"))}
    return {"defaults": "{}", "manual": example("values.yaml"), **files}


def manual():
    return "".join((ROOT / "docs" / "guides" / page).read_text() for page in ("install.md", "kubernetes.md"))


def example(title):
    """The YAML block of the manual that begins with this comment."""
    return textwrap.dedent(re.search(rf"```yaml\n( *# {re.escape(title)}\n.*?) *```", manual(), re.DOTALL)[1])


@functools.cache
def scratch():
    directory = tempfile.mkdtemp(prefix="magpie-outer-")
    atexit.register(shutil.rmtree, directory)
    return Path(directory)


@functools.cache
def first_chart():
    """Chart 0.4.0, from the history of the repository. Skips the case in a shallow clone that lacks it."""
    shallow = output(["git", "rev-parse", "--is-shallow-repository"], 30, cwd=ROOT).strip() == "true"
    if shallow and output_or_none(["git", "-C", str(ROOT), "cat-file", "-e", FIRST_COMMIT]) is None:
        raise Skipped("this shallow clone does not have chart 0.4.0")
    archive = str(scratch() / "0.4.0.tar")
    output(["git", "archive", "--output", archive, FIRST_COMMIT, "deploy/helm", "deploy/monitoring"], 60, cwd=ROOT)
    output(["tar", "--extract", "--file", archive], 60, cwd=scratch())
    return scratch() / "deploy" / "helm" / "magpie"


def check_refused(expected, function, *arguments):
    """Checks that Helm fails with this message."""
    try:
        function(*arguments)
    except Failure as error:
        check(expected in str(error).partition("Error:")[2], f"{arguments} is refused for another reason: {error}")
    else:
        raise Failure(f"{arguments} is accepted")


def helm(*arguments, values="{}", binary="helm", **keywords):
    with tempfile.NamedTemporaryFile("w", prefix="magpie-outer-", suffix=".yaml", encoding="utf-8") as file:
        file.write(values)
        file.flush()
        return output([binary, *map(str, arguments), *IMAGE, "--values", file.name], 120, **keywords)


@functools.cache
def rendered(values="{}", chart=CHART, flags=""):
    """The objects of a release named magpie. Callers must not change them."""
    return by_name(helm("template", "magpie", chart, "--namespace", "chat", *flags.split(), values=values))


def kustomized(*components):
    """The objects of the plain manifests."""
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        base = os.path.relpath(PLAIN, Path(directory).resolve())
        overlay = {"resources": [base], "components": [f"{base}/{component}" for component in components]}
        (Path(directory) / "kustomization.yaml").write_text(yaml.safe_dump(overlay))
        return by_name(output(["kubectl", "kustomize", directory], 60))


def by_name(text):
    objects = [found for found in yaml.load_all(text, yaml.CSafeLoader) if found]
    names = [(found["kind"], found["metadata"]["name"]) for found in objects]
    check(len(set(names)) == len(names), f"objects are defined twice: {sorted({name for name in names if names.count(name) > 1})}")
    return dict(zip(names, objects, strict=True))


def of_kind(objects, kind):
    return [found for (its_kind, _), found in objects.items() if its_kind == kind]


def node_pod(objects):
    (stateful_set,) = of_kind(objects, "StatefulSet")
    return stateful_set["spec"]["template"]


def backup_pod(objects):
    (cron_job,) = of_kind(objects, "CronJob")
    return cron_job["spec"]["jobTemplate"]["spec"]["template"]


def restore_pod(objects):
    (job,) = of_kind(objects, "Job")
    return job["spec"]["template"]
