"""The objects that the chart renders, checked without a cluster."""

import copy
import difflib
import json
import re
import shutil
import tomllib

import pytest
import yaml

from deployment.helm.chart import CHART, example, helm, refused, rendered, value_sets
from deployment.helm.mocks import mocking
from deployment.helm.settings import check_config, config_of
from deployment.manifests import CUSTOM_KINDS, backup_pod, kustomized, node_pod, of_kind, validate
from kit import ROOT
from kit.programs import run
from report import Failure

pytestmark = pytest.mark.default

# Values, and a part of the message that refuses them.
REFUSED = {
    "replica: 3": "replica",
    "backup: {s3: {bucket: b}}": "bucket",
    "replicas: 2": "replicas",
    "clusterId: production": "clusterId",
    "storage: {size: 20GB}": "size",
    "backup: {keep: 0}": "keep",
    "backup: {schedule: hourly}": "schedule",
    "backup: {encryptTo: [AGE-SECRET-KEY-1]}": "encryptTo",
    "backup: {s3: {url: bucket/prefix}}": "url",
    "tls: {certManager: {issuerRef: {kind: Issuer}}}": "issuerRef",
    "fullnameOverride: 1st": "cannot name",
    f"fullnameOverride: {'a' * 46}": "cannot name",
    "settings: {seeds: [a]}": "settings.seeds is managed",
    "listeners: {mqtts: true}": "need tls.existingSecret",
    "listeners: {mqtt: false}": "at least one",
    "tls: {existingSecret: a}": "no listener uses",
    "tls: {clientCaSecret: a}": "needs listeners.mqtts",
    "tls: {clientCrlSecret: a}": "needs tls.clientCaSecret",
    "extraListeners: {a: {transport: ws}}": "port",
    "extraListeners: {a: {port: 9883}}": "also the port of http",
    "extraListeners: {http: {port: 1}}": "choose another name",
    "extraListeners: {a: {port: 1, transport: tls}}": "needs certificateSecret",
    "extraListeners: {a: {port: 1, clientCaSecret: a}}": "need the transport tls",
    "extraListeners: {a: {port: 1, settings: {listen: a}}}": "settings.listen is managed",
    "{listeners: {mqtt: false}, extraListeners: {a: {port: 1}}, loadBalancer: {enabled: true}}": "set loadBalancer.listeners",
    "tls: {certManager: {issuerRef: {name: a}}}": "dnsNames",
    "clusterTls: {existingSecret: a, certManager: {issuerRef: {name: a}}}": "only one of clusterTls",
    "loadBalancer: {enabled: true, listeners: [ws]}": "enable listeners.ws",
    "loadBalancer: {proxyProtocol: true}": "needs loadBalancer.enabled",
    "loadBalancer: {type: NodePort, sourceRanges: [192.0.2.0/24]}": "need the type LoadBalancer",
    "backup: {s3: {url: 's3://b', endpoint: 'http://storage'}}": "allowHttp",
    "backup: {s3: {region: eu-west-1}}": "need backup.s3.url",
    "backup: {s3: {url: 's3://b'}, claim: {existingClaim: a}}": "only one of backup",
    "backup: {serviceAccount: {annotations: {a: b}}}": "needs backup.serviceAccount.create",
    "replicas: ''": "replicas",
    "replicas: '2'": "replicas",
    "backup: {enabled: 'no'}": "enabled",
    "backup: {keep: '0'}": "keep",
    "backup: {encryptTo: ''}": "encryptTo",
    "storage: {size: 20}": "size",
    "image: {tag: 1234e56}": "has lost digits",
    "image: {tag: 1.10}": "quote it",
    "image: {tag: 'sha256:abcd'}": "TAG@sha256",
    "{replicas: 0, restore: {enabled: true, at: 2026-12-29 17:00:00}}": "time zone",
    "{replicas: 0, restore: {enabled: true, extraArgs: ['--partitions 32']}}": "as one argument",
    "{ipFamilies: [IPv4, IPv6], ipFamilyPolicy: SingleStack}": "dual-stack",
    "monitoring: {prometheusRule: {enabled: true, alerts: false}}": "needs monitoring.serviceMonitor",
    "restore: {enabled: true}": "needs replicas: 0",
    "{replicas: 0, restore: {enabled: true, fromClaims: [data-magpie-0]}}": "new storage.claimPrefix",
    "{replicas: 0, restore: {enabled: true, useBackup: false}}": "needs restore.fromClaims",
}


def test_helm_lint_and_the_schemas_of_kubernetes_accept_each_set_of_values():
    for values in value_sets().values():
        helm("lint", "--strict", CHART, values=values)
        for (kind, _), found in rendered(values).items():
            if kind not in CUSTOM_KINDS:
                validate(found)


def test_the_chart_has_the_version_of_the_workspace():
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    assert chart["version"] == chart["appVersion"] == version, f"set both versions in Chart.yaml to {version}"


@pytest.mark.parametrize("values", REFUSED)
def test_unknown_keys_and_impossible_values_are_refused(values):
    with refused(REFUSED[values]):
        rendered(values)


def test_the_schema_has_the_keys_of_the_values():
    def compare(path, schema, defaults):
        assert schema.get("additionalProperties") is False, f"{path} accepts unknown keys"
        keys = set(schema["properties"]) - ({"global", "enabled"} if path == "values" else set())
        assert keys == set(defaults), f"the schema and values.yaml have different keys in {path}"
        for key, part in schema["properties"].items():
            if "properties" in part:
                compare(f"{path}.{key}", part, defaults[key])

    compare("values", json.loads((CHART / "values.schema.json").read_text()), yaml.safe_load((CHART / "values.yaml").read_text()))


def test_the_defaults_equal_the_plain_manifests():
    """Apart from Helm's own metadata, and from how each tool gives every pod its own settings."""
    def normalized(objects):
        found = [copy.deepcopy(objects[name]) for name in sorted(objects) if name[0] != "ConfigMap"]
        for one in found:
            one["metadata"] = {"name": one["metadata"]["name"]}
            if one["kind"] == "StatefulSet":
                pod = one["spec"]["template"]
                pod["metadata"].setdefault("annotations", {}).pop("magpiemq/config", None)
                pod["spec"]["volumes"][0] = {"name": pod["spec"]["volumes"][0]["name"], "settings": config_of(objects)}
        # JSON has no anchors.
        return yaml.safe_dump(json.loads(json.dumps(found))).splitlines()

    plain, chart = normalized(kustomized()), normalized(rendered("image: {tag: local}"))
    assert plain == chart, "\n".join(difflib.unified_diff(plain, chart, "deploy/kubernetes", "deploy/helm", lineterm=""))


def test_check_config_accepts_the_rendered_settings(magpie):
    for name, values in value_sets().items():
        objects = rendered(values)
        config = config_of(objects)
        check_config(magpie, objects)
        given = {key: value for key, value in yaml.safe_load(values).get("settings", {}).items() if key != "cluster"}
        # Python considers 24.0 equal to 24, but their JSON differs.
        assert json.dumps(given, sort_keys=True) == json.dumps({key: config[key] for key in given}, sort_keys=True), f"{name}: the settings became {config}"
    config = config_of(rendered(value_sets()["cert-manager"]))
    retention = [{"filter": "telemetry/#", "age": "1h"}, {"filter": "logs/#", "bytes": "1GiB"}]
    assert config["cluster"] == {"message_hold_bytes": "1GiB", "sessions_max": 20_000_000, "retention": retention}, f"[cluster] is {config['cluster']}"
    assert config["cluster_id"] == "0123456789abcdef" * 2 and config["proxy_protocol"] and "cluster_tls_ca" in config, f"the settings are {config}"
    config = config_of(rendered(value_sets()["existing-secrets"]))
    assert config["cluster"] == {} and "tls_client_ca" in config, f"the settings are {config}"
    with pytest.raises(Failure, match=r"\n[\s\S]*recieve_maximum"):
        check_config(magpie, rendered("settings: {session: {recieve_maximum: 1}}"))


def test_services_ports_listeners_and_the_network_policy_agree():
    """Each port of a Service leads to a listener, through the network policy. The load balancer exposes TLS only, if there is any."""
    external = {"defaults": [], "manual": [8883], "cert-manager": [8883, 8084], "existing-secrets": [8883], "trial": [1883, 8083]}
    for name, values in value_sets().items():
        objects = rendered(values)
        pod = node_pod(objects)
        config = tomllib.loads((ROOT / "deploy" / "docker" / "defaults.toml").read_text()) | config_of(objects)
        listening = {key: int(value.removeprefix("0.0.0.0:")) for key, value in config.items() if key.endswith("_listen") and value.startswith("0.0.0.0:")}
        declared = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
        assert {f"{port.replace('-', '_')}_listen": number for port, number in declared.items()} == listening, f"{name}: {declared}, but {listening}"
        for policy in of_kind(objects, "NetworkPolicy"):
            admitted = {port["port"]: "from" in rule for rule in policy["spec"]["ingress"] for port in rule["ports"]}
            assert all(admitted.get(port) == (port in (7883, 9443, 9883)) for port in declared.values()), f"{name}: the policy restricts {admitted}"
        exposed = []
        for service in (found["spec"] for found in of_kind(objects, "Service")):
            selector, targets = service["selector"].items(), {port["targetPort"] for port in service["ports"]}
            assert selector <= pod["metadata"]["labels"].items() and targets <= set(declared), f"{name}: no node serves {service}"
            assert not selector <= backup_pod(objects)["metadata"]["labels"].items(), f"{name}: a Service selects the backup job"
            if "type" in service:
                exposed += [port["port"] for port in service["ports"]]
            elif config.get("proxy_protocol"):
                assert not targets & {"mqtt", "mqtts", "ws", "wss"}, f"{name}: clients inside Kubernetes send no PROXY header to {targets}"
        assert exposed == external[name], f"{name}: the load balancer exposes {exposed}"


def test_extra_listeners_get_their_settings_files_and_ports(magpie):
    """The example of the manual behind a load balancer with the PROXY protocol, and a listener that stays inside Kubernetes."""
    values = yaml.safe_load(example("listeners.yaml"))
    values["loadBalancer"]["proxyProtocol"] = True
    values["extraListeners"]["back-office"] = {"port": "8085", "transport": "wss", "certificateSecret": "own", "settings": {"max_connections": "20"}}
    objects = rendered(json.dumps(values))
    for found in objects.values():
        validate(found)
    printed = check_config(magpie, objects, "--print")
    for line in ('devices.auth = ["certificate"]', "devices.proxy_protocol = true", "back-office.proxy_protocol = false", "back-office.max_connections = 20"):
        assert f"listeners.{line}" in printed, f"{line} is not in {printed}"
    listeners = config_of(objects)["listeners"]
    assert {"tls_client_ca", "tls_client_crl"} <= set(listeners["devices"]) and "tls_cert" in listeners["back-office"], f"the listeners are {listeners}"
    declared = {port["name"]: port["containerPort"] for port in node_pod(objects)["spec"]["containers"][0]["ports"]}
    assert {name: f"0.0.0.0:{declared[name]}" for name in listeners} == {name: listener["listen"] for name, listener in listeners.items()}
    targets = {name: [port["targetPort"] for port in objects["Service", name]["spec"]["ports"]] for name in ("magpie", "magpie-external")}
    assert targets == {"magpie": ["mqtt-plain", "back-office"], "magpie-external": ["devices"]}
    assert {8884, 8085} <= {port["port"] for port in objects["NetworkPolicy", "magpie"]["spec"]["ingress"][-1]["ports"]}


def test_prometheus_gets_the_nodes_and_the_alerts(tmp_path):
    """In the packaged chart too, which must hold the alerts themselves instead of a link."""
    values = value_sets()["cert-manager"]
    run(["helm", "package", CHART, "--destination", tmp_path], 60)
    objects = rendered(values, next(tmp_path.iterdir()))
    assert objects == rendered(values), "the package renders other objects"
    alerts = yaml.safe_load((ROOT / "deploy" / "monitoring" / "alerts.yml").read_text())
    assert objects["PrometheusRule", "magpie"]["spec"]["groups"][1:] == alerts["groups"], "the rules differ from alerts.yml"
    monitor = objects["ServiceMonitor", "magpie"]["spec"]
    scraped = [(found["metadata"]["name"], port["port"]) for found in of_kind(objects, "Service") for port in found["spec"]["ports"]
               if monitor["selector"]["matchLabels"].items() <= found["metadata"]["labels"].items() and port["name"] == monitor["endpoints"][0]["port"]]
    assert scraped == [("magpie-http", 9883)], f"Prometheus scrapes {scraped}"
    print(f"{len(alerts['groups'][0]['rules'])} rules")


def test_an_upgrade_regenerates_and_restarts_nothing_needlessly(tmp_path):
    """The chart owns no Secret, so an upgrade cannot regenerate one. Only a change that concerns the nodes restarts them."""
    for name, values in value_sets().items():
        assert not of_kind(rendered(values), "Secret"), f"{name}: the chart renders a Secret"
    before = node_pod(rendered())
    assert node_pod(rendered("{replicas: 5, backup: {enabled: false}, loadBalancer: {enabled: true}}")) == before, "scaling restarts the nodes"
    assert not of_kind(rendered("backup: {enabled: false}"), "CronJob"), "backups cannot be disabled"
    changed = rendered("settings: {log_level: debug}")
    assert [kind for (kind, name), found in changed.items() if found != rendered()[kind, name]] == ["StatefulSet"], "a new setting reaches old pods"
    assert node_pod(changed) != before, "a new setting restarts no node"
    # Argo CD renders every upgrade like this.
    assert "limits" not in before["spec"]["containers"][0]["resources"], "a cluster that Helm cannot see gets a limit"
    newer = shutil.copytree(CHART, tmp_path / "magpie")
    (newer / "Chart.yaml").write_text(re.sub(r"(?m)^version: .*", "version: 999.0.0", (CHART / "Chart.yaml").read_text()))
    specs = [rendered("{}", chart)["StatefulSet", "magpie"]["spec"] for chart in (CHART, newer)]
    assert specs[0] == specs[1], "the version of the chart is part of the StatefulSet"


@pytest.mark.parametrize(("records", "rounds"), [("magpie-ready kubernetes.default", 8), ("kubernetes.default", 5), ("", 8)])
def test_the_pre_stop_hook_outlasts_a_dns_outage(tmp_path, records, rounds):
    """With stand-ins for its commands: the node is alive and needed, and `sleep` ends the hook in its eighth round."""
    hook = node_pod(rendered())["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    sleep = 'echo >>rounds; test "$(wc -l <rounds)" -lt 8 || kill $PPID'
    environment = mocking(tmp_path, magpie='test "$2" = --live', getent=f'echo {records} | grep -qF "$2"', sleep=sleep)
    run([word.replace("/proc/1/fd/2", "log") for word in hook], 30, code=None, cwd=tmp_path, env=environment)
    assert (tmp_path / "rounds").read_text().count("\n") == rounds
