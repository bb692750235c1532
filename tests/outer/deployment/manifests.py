"""The objects of Kubernetes: how Kustomize builds them, which schemas they must satisfy, and which variables they give a container."""

import os
import re
import sys
import tempfile
from pathlib import Path

import yaml

from kit import ROOT
from kit.programs import output
from report import check

PLAIN = ROOT / "deploy" / "kubernetes"
# The oldest and the newest release that the manifests are for.
RELEASES = ("1.27", "1.37")
# .ci/tools installs helm and kubectl there.
TOOLS = Path(sys.prefix) / "bin"


def kustomized(*components):
    """The objects of the plain manifests."""
    return overlaid(yaml.safe_dump({"resources": [str(PLAIN)], "components": [str(PLAIN / component) for component in components]}))


def overlaid(kustomization):
    """The objects of an overlay whose paths lead to the plain manifests."""
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        base = os.path.relpath(PLAIN, Path(directory).resolve())
        (Path(directory) / "kustomization.yaml").write_text(re.sub(r"(?m)(?<=- ).*/deploy/kubernetes", base, kustomization))
        return by_name(output([TOOLS / "kubectl", "kustomize", directory], 60))


def by_name(text):
    objects = [found for found in yaml.load_all(text, yaml.CSafeLoader) if found]
    names = [(found["kind"], found["metadata"]["name"]) for found in objects]
    check(len(set(names)) == len(names), f"objects are defined twice: {sorted({name for name in names if names.count(name) > 1})}")
    return dict(zip(names, objects, strict=True))


def validate(found):
    import kubernetes_validate

    for release in RELEASES:
        kubernetes_validate.validate(found, release, strict=True)


def variables_of(container, pod_name, zone, secret):
    """Resolves the container's `env`. `secret` returns the value of a `secretKeyRef`."""
    fields = {"metadata.name": pod_name, "metadata.labels['topology.kubernetes.io/zone']": zone}
    variables = {}
    for variable in container.get("env", ()):
        match variable.get("valueFrom"):
            case {"fieldRef": field}:
                value = fields[field["fieldPath"]]
            case {"secretKeyRef": reference}:
                value = secret(reference)
            case _:
                value = re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], variable["value"])
        variables[variable["name"]] = value
    return variables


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
