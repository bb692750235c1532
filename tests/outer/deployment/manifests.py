"""The objects of Kubernetes: how Kustomize builds them, which schemas they must satisfy, and which variables they give a container."""

import os
import re
import sys
import tempfile
from pathlib import Path
from typing import Any

import yaml

from kit import ROOT
from kit.programs import output
from report import check

PLAIN = ROOT / "deploy" / "kubernetes"
# The oldest and the newest release that the manifests are for.
RELEASES = ("1.27", "1.37")
# .ci/tools installs helm and kubectl there.
TOOLS = Path(sys.prefix) / "bin"
# The kinds of cert-manager and the Prometheus Operator, with their groups.
CUSTOM_KINDS = {"Certificate": "cert-manager.io", "ServiceMonitor": "monitoring.coreos.com", "PrometheusRule": "monitoring.coreos.com"}


def kustomized():
    """The objects of the plain manifests."""
    return overlaid(yaml.safe_dump({"resources": [str(PLAIN)]}))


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


def custom_definitions() -> list[dict[str, Any]]:
    """Definitions of the custom kinds, without a schema."""
    anything = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    return [{
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": f"{kind.lower()}s.{group}"},
        "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": f"{kind.lower()}s"},
                 "versions": [{"name": "v1", "served": True, "storage": True, "schema": anything}]},
    } for kind, group in CUSTOM_KINDS.items()]


def config_text(objects: dict[tuple[str, str], Any]) -> str:
    """The file magpie.toml of the nodes. The chart has it in an annotation of the pod, and the plain manifests in a ConfigMap."""
    pod = node_pod(objects)
    (volume,) = (volume for volume in pod["spec"]["volumes"] if volume["name"] == "config")
    return files_of(volume, pod, objects)["magpie.toml"]


def files_of(volume: dict[str, Any], pod: dict[str, Any], objects: dict[tuple[str, str], Any]) -> dict[str, str]:
    """The files of a volume that shows a ConfigMap or the pod's annotations. Other volumes have none."""
    if "configMap" in volume:
        return objects["ConfigMap", volume["configMap"]["name"]]["data"]
    fields = {f"metadata.annotations['{key}']": text for key, text in pod["metadata"].get("annotations", {}).items()}
    return {item["path"]: fields[item["fieldRef"]["fieldPath"]] for item in volume.get("downwardAPI", {}).get("items", ())}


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
