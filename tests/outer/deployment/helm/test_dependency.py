"""The chart as a dependency of an application's chart, and what must stay as chart 0.4.0 rendered it."""

import json
import shutil

import pytest
import yaml

from deployment.helm.application import IMAGE, application
from deployment.helm.chart import CHART, example, refused, released_chart, rendered, value_sets
from deployment.helm.settings import config_of
from deployment.manifests import backup_pod, by_name, node_pod, of_kind
from kit.programs import output

pytestmark = pytest.mark.default


def render(*arguments, **keywords):
    return by_name(output(["helm", "template", "chat", str(application(*arguments, **keywords))], 60))


def selectors(found):
    """Every set of labels by which an object selects others."""
    if isinstance(found, dict) and found.get("kind") == "Service":
        return [found["spec"]["selector"]]
    if isinstance(found, dict):
        return [found["matchLabels"]] if "matchLabels" in found else selectors(list(found.values()))
    return [selector for part in found for selector in selectors(part)] if isinstance(found, list) else []


def test_two_copies_and_an_application_share_a_release():
    values = yaml.safe_load(example("The application's values.yaml"))
    everything = yaml.safe_load(value_sets()["cert-manager"]) | values["magpie"]
    objects = render({"global": {"imageRegistry": "elsewhere", "any": [None]}, **values, "edge_EU": everything})
    names = sorted(found["metadata"]["name"] for found in of_kind(objects, "StatefulSet"))
    assert names == ["chat-edge-eu", "chat-magpie"], f"the StatefulSets are {names}"
    assert objects["Pod", "chat"]["metadata"]["annotations"] == {"broker": "chat-magpie"}, "the application cannot name the broker"
    pods = {name: objects["StatefulSet", name]["spec"]["template"] for name in names} | {"chat": objects["Pod", "chat"]}
    assert pods["chat-magpie"]["spec"]["containers"][0]["image"].startswith("registry.example/magpiemq:"), "global changes the image"
    for (kind, name), found in objects.items():
        owner = max((owner for owner in pods if name.startswith(owner)), key=len)
        assert owner != "chat" or name == "chat", f"{kind} {name} belongs to no copy"
        selected = {pod for selector in selectors(found) for pod in pods if selector.items() <= pods[pod]["metadata"]["labels"].items()}
        assert selected <= {owner} and (selected or kind not in ("Service", "StatefulSet")), f"{kind} {name} selects the pods of {selected}"
    assert "wrapper" not in json.dumps(list(objects.values())), "the application's named templates replace the chart's"
    # Helm ignores a condition that is a string.
    for disabled in (False, "false"):
        assert set(render({"magpie": {"enabled": disabled}})) == {("Service", "chat"), ("Pod", "chat")}, f"enabled: {disabled!r} renders objects"
    with refused("two copies of the chart are named chat"):
        render({"magpie": IMAGE, "edge": IMAGE})


def test_the_chart_of_an_application_can_unset_values():
    """Helm 4.2 restores a default that a parent chart sets to null, so the two that matter have another spelling."""
    values = IMAGE | {"enabled": True, "podSecurityContext": {"runAsUser": ""}, "nodeSelector": None, "settings": {"log_level": None}}
    objects = render({"magpie": values | {"backup": {"s3": None, "keep": "all"}}})
    pod = node_pod(objects)["spec"]
    assert "runAsUser" not in pod["securityContext"] and "nodeSelector" not in pod and "log_level" not in config_of(objects), f"the pod is {pod}"
    assert "--keep" not in backup_pod(objects)["spec"]["containers"][0]["args"], "keep: all removes backups"


def test_the_names_and_selectors_of_the_first_chart_stay(tmp_path):
    """With the values that chart 0.4.0 accepted, an upgrade replaces no object and changes no field that is immutable."""
    def fixed(objects):
        (stateful_set,) = of_kind(objects, "StatefulSet")
        immutable = [stateful_set["spec"][field] for field in ("serviceName", "podManagementPolicy", "volumeClaimTemplates")]
        return {name: selectors(found) for name, found in objects.items() if name[0] != "ConfigMap"}, immutable, config_of(objects)

    for name, values in value_sets().items():
        assert fixed(rendered(values)) == fixed(rendered(values, released_chart("0.4.0"))), f"{name}: names, selectors or settings have changed"
    for values in ({"magpie": IMAGE}, {"broker": IMAGE}, {"magpie": IMAGE | {"fullnameOverride": "mqtt"}}):
        new, old = (fixed(render(values, chart, own_objects=False)) for chart in (CHART, released_chart("0.4.0")))
        assert new == old, f"{values}: names, selectors or settings have changed"
    # This is what `helm upgrade --reuse-values` renders.
    reusing = shutil.copytree(CHART, tmp_path / "reusing")
    shutil.copy(released_chart("0.4.0") / "values.yaml", reusing)
    assert rendered("{}", reusing) == rendered(), "the defaults of chart 0.4.0 render other objects"
