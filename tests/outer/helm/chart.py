"""The chart, the sets of values that the cases share, and the objects that Helm and Kustomize render."""

import functools
import os
import re
import tempfile
from pathlib import Path

import yaml
from compose import output

ROOT = Path(__file__).resolve().parents[3]
CHART = ROOT / "deploy" / "helm" / "magpie"
PLAIN = ROOT / "deploy" / "kubernetes"
# The only required value, set as in the plain manifests.
IMAGE = ["--set", "image.repository=magpiemq"]


def value_sets():
    """The text of each values file, by name. One is the example in the manual."""
    guide = (ROOT / "docs" / "guides" / "install.md").read_text()
    files = {file.stem: file.read_text() for file in sorted(Path(__file__).with_name("values").glob("*.yaml"))}
    return {"defaults": "{}", "manual": re.search(r"```yaml\n(# values.yaml\n.*?)```", guide, re.DOTALL)[1], **files}


def helm(*arguments, values="{}", binary="helm", **keywords):
    with tempfile.NamedTemporaryFile("w", prefix="magpie-outer-", suffix=".yaml", encoding="utf-8") as file:
        file.write(values)
        file.flush()
        return output([binary, *map(str, arguments), *IMAGE, "--values", file.name], 120, **keywords)


@functools.cache
def rendered(values="{}", chart=CHART):
    """The objects of a release named magpie. Callers must not change them."""
    return by_name(helm("template", "magpie", chart, "--namespace", "chat", values=values))


def kustomized(*components):
    """The objects of the plain manifests."""
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        base = os.path.relpath(PLAIN, Path(directory).resolve())
        overlay = {"resources": [base], "components": [f"{base}/{component}" for component in components]}
        (Path(directory) / "kustomization.yaml").write_text(yaml.safe_dump(overlay))
        return by_name(output(["kubectl", "kustomize", directory], 60))


def by_name(text):
    return {(found["kind"], found["metadata"]["name"]): found for found in yaml.safe_load_all(text) if found}


def of_kind(objects, kind):
    return [found for (its_kind, _), found in objects.items() if its_kind == kind]


def node_pod(objects):
    (stateful_set,) = of_kind(objects, "StatefulSet")
    return stateful_set["spec"]["template"]


def backup_pod(objects):
    (cron_job,) = of_kind(objects, "CronJob")
    return cron_job["spec"]["jobTemplate"]["spec"]["template"]
