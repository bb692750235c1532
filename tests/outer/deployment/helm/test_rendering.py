"""The objects that the chart renders, checked without a cluster."""

import difflib
import json
import os
import re
import shutil
import subprocess
import tempfile
import tomllib
from pathlib import Path

import kubernetes_validate
import yaml
from chart import CHART, ROOT, backup_pod, check_refused, helm, kustomized, node_pod, of_kind, rendered, value_sets

from install_kubernetes import RELEASES
from kit.programs import output
from report import Failure, check

CUSTOM_KINDS = ("Certificate", "ServiceMonitor", "PrometheusRule")
SECRET = "a secret of 32 characters or more"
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


def lint(_magpie):
    for values in value_sets().values():
        helm("lint", "--strict", CHART, values=values)
        for (kind, _), found in rendered(values).items():
            for release in RELEASES if kind not in CUSTOM_KINDS else ():
                kubernetes_validate.validate(found, release, strict=True)
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    check(chart["version"] == chart["appVersion"] == version, f"set both versions in Chart.yaml to {version}")


def refusals(_magpie):
    for values, expected in REFUSED.items():
        check_refused(expected, rendered, values)

    def compare(path, schema, defaults):
        check(schema.get("additionalProperties") is False, f"{path} accepts unknown keys")
        check(set(schema["properties"]) - ({"global", "enabled"} if path == "values" else set()) == set(defaults), f"the schema and values.yaml have different keys in {path}")
        for key, part in schema["properties"].items():
            if "properties" in part:
                compare(f"{path}.{key}", part, defaults[key])

    compare("values", json.loads((CHART / "values.schema.json").read_text()), yaml.safe_load((CHART / "values.yaml").read_text()))
    return f"{len(REFUSED)} mistakes"


def equals_plain(_magpie):
    """Apart from Helm's own metadata, and from how each tool restarts the pods when the settings change."""
    def normalized(objects):
        text = re.sub(r'"magpie-[a-z0-9]{10}"', '"magpie"', json.dumps(list(objects.values())))
        found = sorted(json.loads(text), key=lambda one: (one["kind"], one["metadata"]["name"]))
        for one in found:
            one["metadata"] = {"name": one["metadata"]["name"]}
            if one["kind"] == "ConfigMap":
                one["data"] = {file: tomllib.loads(text) for file, text in one["data"].items()}
            if one["kind"] == "StatefulSet":
                one["spec"]["template"]["metadata"].get("annotations", {}).pop("checksum/config", None)
                one["spec"]["template"]["metadata"].setdefault("annotations", {})
        return yaml.safe_dump(found).splitlines()

    plain, chart = normalized(kustomized("hourly-backups")), normalized(rendered("image: {tag: local}"))
    check(plain == chart, "\n".join(difflib.unified_diff(plain, chart, "deploy/kubernetes", "deploy/helm", lineterm="")))


def settings(magpie):
    for name, values in value_sets().items():
        objects = rendered(values)
        config = config_of(objects)
        check_config(magpie, objects)
        given = {key: value for key, value in yaml.safe_load(values).get("settings", {}).items() if key != "cluster"}
        # Python considers 24.0 equal to 24, but their JSON differs.
        check(json.dumps(given, sort_keys=True) == json.dumps({key: config[key] for key in given}, sort_keys=True), f"{name}: the settings became {config}")
    config = config_of(rendered(value_sets()["cert-manager"]))
    retention = [{"filter": "telemetry/#", "age": "1h"}, {"filter": "logs/#", "bytes": "1GiB"}]
    check(config["cluster"] == {"message_hold_bytes": "1GiB", "sessions_max": 20_000_000, "retention": retention}, f"[cluster] is {config['cluster']}")
    check(config["cluster_id"] == "0123456789abcdef" * 2 and config["proxy_protocol"] and "cluster_tls_ca" in config, f"the settings are {config}")
    config = config_of(rendered(value_sets()["existing-secrets"]))
    check(config["cluster"] == {} and "tls_client_ca" in config, f"the settings are {config}")
    try:
        check_config(magpie, rendered("settings: {session: {recieve_maximum: 1}}"))
    except Failure as error:
        check("recieve_maximum" in str(error).partition("\n")[2], str(error))
    else:
        raise Failure("check-config does not read the rendered file")


def config_of(objects):
    (config_map,) = of_kind(objects, "ConfigMap")
    return tomllib.loads(config_map["data"]["magpie.toml"])


def check_config(magpie, objects, *flags):
    """Runs check-config with the variables and files of the last pod. A directory stands in for its root."""
    (stateful_set,), pod = of_kind(objects, "StatefulSet"), node_pod(objects)["spec"]
    (container,) = pod["containers"]
    name = f"{stateful_set['metadata']['name']}-{stateful_set['spec']['replicas'] - 1}"
    host = f"{name}.{stateful_set['spec']['serviceName']}"
    certificates = {found["spec"]["secretName"]: found["spec"] for found in of_kind(objects, "Certificate")}
    for secret, certificate in certificates.items():
        check(not secret.endswith("-cluster-tls") or host in certificate["dnsNames"], f"{secret} is not valid for {host}")
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as root:
        def rooted(text):
            return re.sub(r"/(etc|var/lib)/magpie", rf"{root}\g<0>", text)

        for mount in container["volumeMounts"]:
            directory, volume = Path(rooted(mount["mountPath"])), volumes.get(mount["name"], {})
            directory.mkdir(parents=True)
            if "configMap" in volume:
                for file, text in objects["ConfigMap", volume["configMap"]["name"]]["data"].items():
                    (directory / file).write_text(rooted(text))
            if "secret" in volume:
                fill_secret(directory, certificates.get(volume["secret"]["secretName"], {"dnsNames": [host], "usages": ["server auth", "client auth"]}))
        defaults = Path(root) / "defaults.toml"
        defaults.write_text(rooted((ROOT / "deploy" / "docker" / "defaults.toml").read_text()))
        variables = {"MAGPIE_DEFAULTS": str(defaults)}
        fields = {"metadata.name": name, "metadata.labels['topology.kubernetes.io/zone']": "zone-a"}
        for variable in container["env"]:
            value = variable.get("value") or (fields[field["fieldPath"]] if (field := variable["valueFrom"].get("fieldRef")) else SECRET)
            variables[variable["name"]] = rooted(re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], value))
        return output([str(magpie), "check-config", *flags], 60, env={"PATH": os.environ["PATH"], **variables})


def fill_secret(directory, certificate):
    """Writes the files that cert-manager would issue, and a JWT secret."""
    usages = [usage.replace(" auth", "Auth") for usage in certificate["usages"] if usage.endswith(" auth")]
    request = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "90"]
    output([*request, "-subj", "/CN=ca", "-keyout", "ca.key", "-out", "ca.crt"], 30, cwd=directory)
    output([*request, "-subj", "/CN=node", "-keyout", "tls.key", "-out", "tls.crt", "-CA", "ca.crt", "-CAkey", "ca.key",
            "-addext", "basicConstraints=CA:FALSE", "-addext", f"extendedKeyUsage={','.join(usages)}",
            "-addext", f"subjectAltName=DNS:{',DNS:'.join(certificate['dnsNames'])}"], 30, cwd=directory)
    (directory / "secret").write_text(SECRET)


def ports(_magpie):
    """Each port of a Service leads to a listener, through the network policy. The load balancer exposes TLS only, if there is any."""
    external = {"defaults": [], "manual": [8883], "cert-manager": [8883, 8084], "existing-secrets": [8883], "trial": [1883, 8083]}
    for name, values in value_sets().items():
        objects = rendered(values)
        pod = node_pod(objects)
        config = tomllib.loads((ROOT / "deploy" / "docker" / "defaults.toml").read_text()) | config_of(objects)
        listening = {key: int(value.removeprefix("0.0.0.0:")) for key, value in config.items() if key.endswith("_listen") and value.startswith("0.0.0.0:")}
        declared = {port["name"]: port["containerPort"] for port in pod["spec"]["containers"][0]["ports"]}
        check({f"{port.replace('-', '_')}_listen": number for port, number in declared.items()} == listening, f"{name}: {declared}, but {listening}")
        for policy in of_kind(objects, "NetworkPolicy"):
            admitted = {port["port"]: "from" in rule for rule in policy["spec"]["ingress"] for port in rule["ports"]}
            check(all(admitted.get(port) == (port in (7883, 9443, 9883)) for port in declared.values()), f"{name}: the policy restricts {admitted}")
        exposed = []
        for service in (found["spec"] for found in of_kind(objects, "Service")):
            selector, targets = service["selector"].items(), {port["targetPort"] for port in service["ports"]}
            check(selector <= pod["metadata"]["labels"].items() and targets <= set(declared), f"{name}: no node serves {service}")
            check(not selector <= backup_pod(objects)["metadata"]["labels"].items(), f"{name}: a Service selects the backup job")
            if "type" in service:
                exposed += [port["port"] for port in service["ports"]]
            elif config.get("proxy_protocol"):
                check(not targets & {"mqtt", "mqtts", "ws", "wss"}, f"{name}: clients inside Kubernetes send no PROXY header to {targets}")
        check(exposed == external[name], f"{name}: the load balancer exposes {exposed}")


def monitoring(_magpie):
    """In the packaged chart too, which must hold the alerts themselves instead of a link."""
    values = value_sets()["cert-manager"]
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        output(["helm", "package", str(CHART), "--destination", directory], 60)
        objects = rendered(values, next(Path(directory).iterdir()))
    check(objects == rendered(values), "the package renders other objects")
    alerts = yaml.safe_load((ROOT / "deploy" / "monitoring" / "alerts.yml").read_text())
    check(objects["PrometheusRule", "magpie"]["spec"]["groups"][1:] == alerts["groups"], "the rules differ from alerts.yml")
    monitor = objects["ServiceMonitor", "magpie"]["spec"]
    scraped = [(found["metadata"]["name"], port["port"]) for found in of_kind(objects, "Service") for port in found["spec"]["ports"]
               if monitor["selector"]["matchLabels"].items() <= found["metadata"]["labels"].items() and port["name"] == monitor["endpoints"][0]["port"]]
    check(scraped == [("magpie-http", 9883)], f"Prometheus scrapes {scraped}")
    return f"{len(alerts['groups'][0]['rules'])} rules"


def restarts(_magpie):
    """The chart owns no Secret, so an upgrade cannot regenerate one. Only a change that concerns the nodes restarts them."""
    for name, values in value_sets().items():
        check(not of_kind(rendered(values), "Secret"), f"{name}: the chart renders a Secret")
    before = node_pod(rendered())
    check(node_pod(rendered("{replicas: 5, backup: {enabled: false}, loadBalancer: {enabled: true}}")) == before, "scaling restarts the nodes")
    check(not of_kind(rendered("backup: {enabled: false}"), "CronJob"), "backups cannot be disabled")
    check(node_pod(rendered("settings: {log_level: debug}")) != before, "a new setting restarts no node")
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        newer = shutil.copytree(CHART, Path(directory) / "magpie")
        (newer / "Chart.yaml").write_text(re.sub(r"(?m)^version: .*", "version: 999.0.0", (CHART / "Chart.yaml").read_text()))
        specs = [rendered("{}", chart)["StatefulSet", "magpie"]["spec"] for chart in (CHART, newer)]
    check(specs[0] == specs[1], "the version of the chart is part of the StatefulSet")


def pre_stop(_magpie):
    """With stand-ins for its commands: the node is alive and needed, and `sleep` ends the hook in its eighth round."""
    hook = node_pod(rendered())["spec"]["containers"][0]["lifecycle"]["preStop"]["exec"]["command"]
    for names, waits in (("magpie-ready kubernetes.default", True), ("kubernetes.default", False), ("", True)):
        with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
            scripts = {"magpie": 'test "$2" = --live', "getent": f'echo {names} | grep -qF "$2"', "sleep": 'echo >>rounds; test "$(wc -l <rounds)" -lt 8 || kill $PPID'}
            for name, script in scripts.items():
                (Path(directory) / name).write_text(f"#!/bin/sh\n{script}\n")
                (Path(directory) / name).chmod(0o755)
            command = [word.replace("/proc/1/fd/2", "log") for word in hook]
            subprocess.run(command, cwd=directory, env={"PATH": f"{directory}:{os.environ['PATH']}"}, timeout=30, check=False)
            rounds = (Path(directory) / "rounds").read_text().count("\n")
        check(rounds == (8 if waits else 5), f"with DNS records for [{names}], the hook ends after {rounds} rounds")


CASES = {
    "helm lint and the schemas of Kubernetes accept each set of values": lint,
    "unknown keys and impossible values are refused": refusals,
    "the defaults equal the plain manifests": equals_plain,
    "check-config accepts the rendered settings": settings,
    "Services, ports, listeners and the network policy agree": ports,
    "Prometheus gets the nodes and the alerts": monitoring,
    "an upgrade regenerates and restarts nothing needlessly": restarts,
    "the preStop hook outlasts a DNS outage": pre_stop,
}
