"""The chart as a dependency of an application's chart, and what must stay as chart 0.4.0 rendered it."""

import json
import shutil
import tempfile
from pathlib import Path

import yaml
from chart import CHART, backup_pod, by_name, check_refused, example, first_chart, node_pod, of_kind, rendered, scratch, value_sets
from rendering import config_of

from kit.programs import output
from report import check

IMAGE = {"image": {"repository": "magpiemq"}}
# `helm create` gives an application named chat this Service and label. A wrapper named magpie gets these named templates.
APPLICATION = """
{{- define "magpie.name" }}wrapper{{ end }}
{{- define "magpie.labels" }}wrapper: "true"{{ end }}
apiVersion: v1
kind: Service
metadata:
  name: chat
spec:
  selector: {app.kubernetes.io/name: chat, app.kubernetes.io/instance: chat}
---
apiVersion: v1
kind: Pod
metadata:
  name: chat
  labels: {app.kubernetes.io/name: chat, app.kubernetes.io/instance: chat}
  {{- with .Subcharts.magpie }}
  annotations: {broker: {{ include "magpiemq.name" . }}}
  {{- end }}
"""


def application(values, chart=CHART, own_objects=True):
    """Writes a chart with these values. Each of their keys but `global` is an alias of the dependency."""
    home = Path(tempfile.mkdtemp(dir=scratch()))
    shutil.copytree(chart, home / "charts" / "magpie")
    (shown,) = yaml.safe_load(example("Chart.yaml"))["dependencies"]
    shown["version"] = yaml.safe_load((chart / "Chart.yaml").read_text())["version"]
    dependencies = [shown if alias == "magpie" else shown | {"alias": alias, "condition": f"{alias}.enabled"} for alias in values if alias != "global"]
    (home / "Chart.yaml").write_text(json.dumps({"apiVersion": "v2", "name": "chat", "version": "1.0.0", "dependencies": dependencies}))
    (home / "values.yaml").write_text(json.dumps(values))
    if own_objects:
        (home / "templates").mkdir()
        (home / "templates" / "application.yaml").write_text(APPLICATION)
    return home


def render(*arguments, **keywords):
    return by_name(output(["helm", "template", "chat", str(application(*arguments, **keywords))], 60))


def selectors(found):
    """Every set of labels by which an object selects others."""
    if isinstance(found, dict) and found.get("kind") == "Service":
        return [found["spec"]["selector"]]
    if isinstance(found, dict):
        return [found["matchLabels"]] if "matchLabels" in found else selectors(list(found.values()))
    return [selector for part in found for selector in selectors(part)] if isinstance(found, list) else []


def beside_an_application(_magpie):
    values = yaml.safe_load(example("The application's values.yaml"))
    everything = yaml.safe_load(value_sets()["cert-manager"]) | values["magpie"]
    objects = render({"global": {"imageRegistry": "elsewhere", "any": [None]}, **values, "edge_EU": everything})
    names = sorted(found["metadata"]["name"] for found in of_kind(objects, "StatefulSet"))
    check(names == ["chat-edge-eu", "chat-magpie"], f"the StatefulSets are {names}")
    check(objects["Pod", "chat"]["metadata"]["annotations"] == {"broker": "chat-magpie"}, "the application cannot name the broker")
    pods = {name: objects["StatefulSet", name]["spec"]["template"] for name in names} | {"chat": objects["Pod", "chat"]}
    check(pods["chat-magpie"]["spec"]["containers"][0]["image"].startswith("registry.example/magpiemq:"), "global changes the image")
    for (kind, name), found in objects.items():
        owner = max((owner for owner in pods if name.startswith(owner)), key=len)
        check(owner != "chat" or name == "chat", f"{kind} {name} belongs to no copy")
        selected = {pod for selector in selectors(found) for pod in pods if selector.items() <= pods[pod]["metadata"]["labels"].items()}
        check(selected <= {owner} and (selected or kind not in ("Service", "StatefulSet")), f"{kind} {name} selects the pods of {selected}")
    check("wrapper" not in json.dumps(list(objects.values())), "the application's named templates replace the chart's")
    # Helm ignores a condition that is a string.
    for disabled in (False, "false"):
        check(set(render({"magpie": {"enabled": disabled}})) == {("Service", "chat"), ("Pod", "chat")}, f"enabled: {disabled!r} renders objects")
    check_refused("two copies of the chart are named chat", render, {"magpie": IMAGE, "edge": IMAGE})


def nulls_of_an_application(_magpie):
    """Helm 4.2 restores a default that a parent chart sets to null, so the two that matter have another spelling."""
    values = IMAGE | {"enabled": True, "podSecurityContext": {"runAsUser": ""}, "nodeSelector": None, "settings": {"log_level": None}}
    objects = render({"magpie": values | {"backup": {"s3": None, "keep": "all"}}})
    pod = node_pod(objects)["spec"]
    check("runAsUser" not in pod["securityContext"] and "nodeSelector" not in pod and "log_level" not in config_of(objects), f"the pod is {pod}")
    check("--keep" not in backup_pod(objects)["spec"]["containers"][0]["args"], "keep: all removes backups")


def as_released(_magpie):
    """With the values that chart 0.4.0 accepted, an upgrade replaces no object and changes no field that is immutable."""
    def fixed(objects):
        (stateful_set,) = of_kind(objects, "StatefulSet")
        immutable = [stateful_set["spec"][field] for field in ("serviceName", "podManagementPolicy", "volumeClaimTemplates")]
        return {name: selectors(found) for name, found in objects.items()}, immutable, config_of(objects)

    for name, values in value_sets().items():
        check(fixed(rendered(values)) == fixed(rendered(values, first_chart())), f"{name}: names, selectors or settings have changed")
    for values in ({"magpie": IMAGE}, {"broker": IMAGE}, {"magpie": IMAGE | {"fullnameOverride": "mqtt"}}):
        new, old = (fixed(render(values, chart, own_objects=False)) for chart in (CHART, first_chart()))
        check(new == old, f"{values}: names, selectors or settings have changed")
    # This is what `helm upgrade --reuse-values` renders.
    reusing = shutil.copytree(CHART, scratch() / "reusing")
    shutil.copy(first_chart() / "values.yaml", reusing)
    check(rendered("{}", reusing) == rendered(), "the defaults of chart 0.4.0 render other objects")


CASES = {
    "two copies and an application share a release": beside_an_application,
    "an application's chart can unset values": nulls_of_an_application,
    "the names and selectors of chart 0.4.0 stay": as_released,
}
