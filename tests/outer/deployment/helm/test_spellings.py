"""Values as people and tools write them: quoted, unquoted, null, or with --set."""

import json
import re
import tomllib

import pytest
import yaml

from deployment.helm.chart import CHART, rendered, value_sets
from deployment.helm.settings import check_config, config_of
from deployment.manifests import backup_pod, config_text, node_pod
from kit.programs import output

pytestmark = pytest.mark.default

RECIPIENT = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"
LOOSE = f"""
fullnameOverride: "on"
image: {{tag: 20261231, pullSecrets: [{{name: pull}}]}}
secret: {{name: 2026}}
storage: {{size: 21474836480}}
resources: {{limits: {{memory: null}}}}
podSecurityContext: {{runAsUser: "1000680000", runAsNonRoot: "true", fsGroup: 1000680000}}
podLabels: {{version: 1.5, build: 12345678, spot: true, gone: null}}
podAnnotations: {{prometheus.io/scrape: true, prometheus.io/port: 9883}}
nodeSelector: {{spot: false}}
tolerations: [{{key: spot, value: true, tolerationSeconds: "3000000"}}]
extraEnv: [{{name: MAGPIE_MAX_CONNECTIONS, value: 2000000}}, {{name: EMPTY, value: null}}]
loadBalancer: {{enabled: true, listeners: mqtt, sourceRanges: 192.0.2.0/24, annotations: {{timeout: 3600}}}}
backup: {{schedule: " 0 3 * * * ", encryptTo: {RECIPIENT}, deadlineSeconds: 1e6}}
settings:
  seeds: null
  cluster.chats: true
  auth: {{jwt_audience: [123456789012], jwt_username_claim: 7}}
  cluster: {{retention: [{{filter: 2026, age: 1h, bytes: null}}]}}
"""
EXACT = f"""
fullnameOverride: "on"
image: {{tag: "20261231", pullSecrets: [pull]}}
secret: {{name: "2026"}}
storage: {{size: "21474836480"}}
resources: {{limits: {{}}}}
podSecurityContext: {{runAsUser: 1000680000, fsGroup: 1000680000}}
podLabels: {{version: "1.5", build: "12345678", spot: "true"}}
podAnnotations: {{prometheus.io/scrape: "true", prometheus.io/port: "9883"}}
nodeSelector: {{spot: "false"}}
tolerations: [{{key: spot, value: "true", tolerationSeconds: 3000000}}]
extraEnv: [{{name: MAGPIE_MAX_CONNECTIONS, value: "2000000"}}, {{name: EMPTY}}]
loadBalancer: {{enabled: true, listeners: [mqtt], sourceRanges: [192.0.2.0/24], annotations: {{timeout: "3600"}}}}
backup: {{schedule: "0 3 * * *", encryptTo: [{RECIPIENT}], deadlineSeconds: 1000000}}
settings:
  auth: {{jwt_audience: ["123456789012"], jwt_username_claim: "7"}}
  cluster: {{chats: true, retention: [{{filter: "2026", age: 1h}}]}}
"""


def mapped(values, change):
    return {key: mapped(value, change) if isinstance(value, dict) and value else change(value) for key, value in values.items()}


def quoted(value):
    return json.dumps(value) if isinstance(value, int) else value


def test_numbers_booleans_and_single_items_stand_for_strings_and_lists():
    objects = rendered(LOOSE)
    assert objects == rendered(EXACT), "the loose and the exact spelling render different objects"
    pod = node_pod(objects)
    (container,) = pod["spec"]["containers"]
    found = (container["image"], container["env"][-2]["value"], pod["metadata"]["labels"]["build"], pod["spec"]["securityContext"]["runAsUser"],
             objects["StatefulSet", "on"]["spec"]["volumeClaimTemplates"][0]["spec"]["resources"]["requests"]["storage"], config_of(objects)["auth"])
    expected = ("magpiemq:20261231", "2000000", "12345678", 1000680000, "21474836480", {"jwt_audience": ["123456789012"], "jwt_username_claim": "7"})
    assert json.dumps(found) == json.dumps(expected), f"the values became {found}"
    flags = f"--set-string replicas=5,zones.enabled=false,backup.keep=10 --set tolerations=[],ipFamilies=[],image.tag=1.10,podLabels.build=7,settings.cluster.keys_max={2**63 - 1}"
    exact = f"{{replicas: 5, zones: {{enabled: false}}, backup: {{keep: 10}}, image: {{tag: '1.10'}}, podLabels: {{build: '7'}}, settings: {{cluster: {{keys_max: '{2**63 - 1}'}}}}}}"
    assert rendered(flags=flags) == rendered(exact) and config_of(rendered(exact))["cluster"]["keys_max"] == 2**63 - 1, "--set renders other objects"


def test_every_number_and_boolean_can_be_quoted():
    """Terraform and Argo CD's parameters can pass every value as a string."""
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    for name, values in (value_sets() | {"defaults": json.dumps(defaults)}).items():
        given = {key: value for key, value in yaml.safe_load(values).items() if key != "resources"}
        assert rendered(json.dumps(yaml.safe_load(values) | mapped(given, quoted))) == rendered(values), f"{name}: quotes change the objects"


def test_every_value_can_be_null():
    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    copy = re.search(r'define "magpiemq.defaults" -}}(.*?){{', (CHART / "templates" / "_values.tpl").read_text(), re.DOTALL)[1]
    assert yaml.safe_load(copy) == defaults, "the defaults in _values.tpl and values.yaml differ"
    removable = {key: defaults.pop(key) for key in ("resources", "podSecurityContext")}
    assert rendered(json.dumps(dict.fromkeys(defaults.keys() - {"image"}))) == rendered(), "empty sections change the objects"
    del defaults["settings"], defaults["backup"]["resources"], defaults["backup"]["keep"]
    assert rendered(json.dumps(mapped(defaults, lambda _: None))) == rendered(), "null does not select the default"
    objects = rendered(json.dumps(dict.fromkeys(removable) | {"backup": {"keep": None}}))
    pod = node_pod(objects)["spec"]
    assert pod["securityContext"] == pod["containers"][0]["resources"] == {}, f"the pod is {pod}"
    assert "--keep" not in backup_pod(objects)["spec"]["containers"][0]["args"], "keep: null removes backups"


def test_every_setting_can_be_quoted(magpie):
    """The chart tells numbers from strings by the keys of the settings, so this compares it with the binary."""
    def effective(printed):
        return {key: value for key, value in re.findall(r"(?m)^([\w.]+) = (.*?)  # ", printed) if key in scalars}

    printed = output([magpie, "check-config", "--print"], 60, env={})
    lines = re.findall(r"(?m)^([\w.]+) = (\d+|true|false)  # ", printed)
    scalars = {key: value for key, value in lines if key != "proxy_protocol"}
    assert len(scalars) > 30, f"only these settings were found: {scalars}"
    assert effective(check_config(magpie, rendered(json.dumps({"settings": scalars})), "--print")) == scalars, "quotes change a setting"
    durations = re.findall(r'(?m)^([\w.]+) = "\d+(?:ms|s|m|h|days?|months?|years?)\b', printed)
    assert len(durations) > 20, f"only these durations were found: {durations}"
    text = config_text(rendered(json.dumps({"settings": dict.fromkeys(durations, "0")})))
    assert tomllib.loads(text)["tcp_keepalive"] == "0" and " = 0" not in text, f"add these durations to _config.tpl: {re.findall(r'(.*) = 0', text)}"
    print(f"{len(scalars)} numbers and booleans, {len(durations)} durations")
