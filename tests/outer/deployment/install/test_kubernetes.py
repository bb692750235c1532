"""The manifests for Kubernetes: against its schemas, and as containers that have what the manifests give them."""

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import kubernetes_validate
import yaml

from clients import Paho
from kit.programs import output
from nodes import http
from report import check, wait_until

ROOT = Path(__file__).resolve().parents[2]
# The oldest and the newest that they are for.
RELEASES = ("1.27", "1.37")
IMAGE = "magpie-outer-pod"
SECRET = "the same for all"
# Installed by .ci/tools.
KUBECTL = Path(sys.prefix) / "bin" / "kubectl"


def schemas(_magpie):
    """Alone, and below the overlay that docs/guides/install.md shows."""
    plain = manifests(ROOT / "deploy" / "kubernetes")
    shown = re.search(r"```yaml\n(# kustomization.yaml\n.*?)```", (ROOT / "docs" / "guides" / "install.md").read_text(), re.DOTALL)[1]
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        base = os.path.relpath(ROOT / "deploy" / "kubernetes", Path(directory).resolve())
        (Path(directory) / "kustomization.yaml").write_text(re.sub(r"\S+/deploy/kubernetes", base, shown))
        laid_over = manifests(Path(directory))
    for change in ("registry.example/magpiemq:0.6.0", "LoadBalancer", "100Gi", "--incremental"):
        check(change in str(laid_over), f"the overlay does not bring {change}")
    for manifest in plain + laid_over:
        for release in RELEASES:
            kubernetes_validate.validate(manifest, release, strict=True)
    return ", ".join(manifest["kind"] for manifest in plain)


def rules(_magpie):
    """What only Kubernetes itself could enforce is at least asked for."""
    found = {(manifest["kind"], manifest["metadata"]["name"]): manifest["spec"] for manifest in manifests(ROOT / "deploy" / "kubernetes") if "spec" in manifest}
    template = found["StatefulSet", "magpie"]["template"]
    ours = {"matchLabels": template["metadata"]["labels"]}
    apart = template["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    check({"topologyKey": "kubernetes.io/hostname", "labelSelector": ours} in apart, "two nodes may share a host")
    spread = [(rule["topologyKey"], rule["labelSelector"]) for rule in template["spec"]["topologySpreadConstraints"]]
    check(("topology.kubernetes.io/zone", ours) in spread, "the nodes are not spread over zones")
    check(found["PodDisruptionBudget", "magpie"] == {"maxUnavailable": 1, "selector": ours}, "the budget allows more than one eviction")
    for service in ("magpie", "magpie-http", "magpie-ready"):
        spec = found["Service", service]
        check(spec["selector"] == ours["matchLabels"] and not spec.get("publishNotReadyAddresses"), f"{service} does not route to the ready nodes")
    check(found["Service", "magpie-ready"]["clusterIP"] == "None", "magpie-ready has a DNS record without a ready pod")

    def admitted(port):
        ingress = [rule for rule in found["NetworkPolicy", "magpie"]["ingress"] if {"port": port} in rule.get("ports", [{"port": port}])]
        return [peer for rule in ingress for peer in rule.get("from") or ["everybody"]]

    labelled = {"matchLabels": {"magpiemq/api-client": "true"}}
    for port, peers in ((1883, ["everybody"]), (7883, [{"podSelector": ours}]), (9883, [{"podSelector": labelled}, {"namespaceSelector": labelled}])):
        check(admitted(port) == peers, f"port {port} admits {admitted(port)}")


def pods(magpie, rolls_out=False):
    """The nodes find each other by the names of the headless service, and the probes tell when they are ready."""
    found = {(manifest["kind"], manifest["metadata"]["name"]): manifest for manifest in manifests(ROOT / "deploy" / "kubernetes")}
    (stateful_set,) = (manifest for (kind, _), manifest in found.items() if kind == "StatefulSet")
    build_image(magpie)
    with contextlib.ExitStack() as stack:
        network = f"magpie-outer-pods-{os.getpid()}"
        output(["docker", "network", "create", network], 30)
        stack.callback(output, ["docker", "network", "rm", network], 30)
        started = time.monotonic()
        running = [stack.enter_context(Pod(stateful_set, found, number, network)) for number in range(stateful_set["spec"]["replicas"])]
        wait_until("the pods are ready", 90, lambda: all(pod.passes("readinessProbe") for pod in running))
        ready = time.monotonic() - started
        check(all(pod.passes("livenessProbe") for pod in running), "a ready pod is not alive")
        running[0].run("echo secret of anna | magpie ctl user add anna")
        wait_until("all pods know the user", 10, lambda: all("anna" in pod.run("magpie ctl user list") for pod in running))
        clients = [Paho(1883, 5, host=pod.address, user=("anna", "secret of anna")) for pod in running]
        for client in clients:
            client.subscribe(("pods", 1))
        clients[0].publish("pods", b"hello", 1)
        for client in clients:
            check([m.payload for m in client.take(1)] == [b"hello"], "the message did not come")
            client.close()
        run_backup_job(found["CronJob", "magpie-backup"], running[0], network)
        zones = [node["zone"] for node in json.loads(running[0].run("magpie ctl --json nodes"))["nodes"]]
        check(sorted(zones, key=str) == [None, "zone-1", "zone-2"], f"the zones are {zones}")
        if rolls_out:
            roll_out(running, network, stack, lambda: Pod(stateful_set, found, 0, network))
    return f"ready after {ready:.1f} s"


def roll_out(running, network, stack, new_first):
    """A rollout deletes the last pod while the first is lost with its volume. Then the whole StatefulSet is deleted."""
    first, second, last = running
    # Stands in for the DNS record that Kubernetes keeps while a pod is ready.
    record = output(["docker", "run", "--detach", "--network", network, "--network-alias", "magpie-ready", "--entrypoint", "sleep", IMAGE, "600"], 60).strip()
    stack.callback(output, ["docker", "rm", "--force", "--volumes", record], 60)

    def ends(hook, seconds):
        with contextlib.suppress(subprocess.TimeoutExpired):
            check(hook.wait(seconds) == 0, "the preStop hook failed")
        return hook.returncode is not None

    def is_needed(pod):
        return http(9883, "/stoppablez", host=pod.address)[0] == 503

    wait_until("a healthy cluster can spare a pod", 30, lambda: not is_needed(last))
    # An eviction and a rollout delete two pods at once.
    hooks = {pod: pod.pre_stop() for pod in (second, last)}
    while hooks:
        wait_until("one hook ends", 90, lambda: any(hook.poll() is not None for hook in hooks.values()))
        leaving = next(pod for pod, hook in hooks.items() if hook.poll() is not None)
        check(ends(hooks.pop(leaving), 1) and not any(ends(hook, 5) for hook in hooks.values()), "two pods stop at once")
        # This stands in for its restart.
        leaving.run("magpie ctl undrain")
    first.remove()
    wait_until("the loss is noticed", 30, lambda: is_needed(last))
    hook = last.pre_stop()
    # Longer than the hook waits when no pod is ready.
    check(not ends(hook, 15), "the hook lets the majority go")
    check(second.passes("readinessProbe"), "the Services have no pod, although the cluster serves")

    first = stack.enter_context(new_first())
    wait_until("the new pod is ready", 90, lambda: first.passes("readinessProbe"), every=0.01)
    status = json.loads(http(9883, "/api/v1/status", host=first.address, token=SECRET)[1])
    voting = [group["group"] for group in status["groups"] if status["node_id"] in group["voters"]]
    check(len(voting) == 9, f"the new pod is ready, but votes only in {voting}")
    check(ends(hook, 30), "the hook still waits")
    output(["docker", "stop", last.id], 60)
    wait_until("the remaining pods are ready", 30, lambda: first.passes("readinessProbe") and second.passes("readinessProbe"))
    client = Paho(1883, 5, host=first.address, user=("anna", "secret of anna"))
    for number in range(32):
        check(client.publish(f"pods/{number}", b"", 1) < 0x80, "a message is refused")
    client.close()

    output(["docker", "kill", record], 60)
    wait_until("the pod is needed", 30, lambda: is_needed(first))
    check(ends(first.pre_stop(), 60), "the hook blocks the deletion of the StatefulSet")


def run_backup_job(cron_job, pod, network):
    """Runs the CronJob's container, with one pod standing in for the Service."""
    spec = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    user = spec["securityContext"]["runAsUser"]
    command = ["docker", "run", "--rm", "--read-only", "--network", network, "--add-host", f"magpie-http:{pod.address}", "--user", str(user),
               "--tmpfs", f"{container['volumeMounts'][0]['mountPath']}:uid={user}", "--env", f"{container['env'][0]['name']}=the same for all"]
    said = output([*command, IMAGE, *container["args"]], 60)
    check(said.startswith("wrote /backups/magpie-"), f"the backup job said: {said}")


def build_image(magpie):
    """As deploy/docker/Dockerfile does, around a binary that is there already."""
    dockerfile = (ROOT / "deploy" / "docker" / "Dockerfile").read_text()
    arguments = "".join(line for line in dockerfile.splitlines(keepends=True) if line.startswith("ARG RUNTIME="))
    last_stage = dockerfile[dockerfile.rindex("FROM "):].replace("COPY --from=build /magpie ", "COPY magpie ")
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as context:
        (Path(context) / "Dockerfile").write_text(arguments + last_stage)
        output(["strip", "--strip-debug", "-o", f"{context}/magpie", str(magpie)], 60)
        defaults = Path(context) / "deploy" / "docker"
        defaults.mkdir(parents=True)
        for file in ("defaults.toml", "compose-entrypoint"):
            shutil.copy(ROOT / "deploy" / "docker" / file, defaults)
        output(["docker", "build", "--tag", IMAGE, context], 120)


class Pod:
    """One container, made of a StatefulSet as the kubelet would."""

    def __init__(self, stateful_set, manifests_by_name, number, network):
        spec = stateful_set["spec"]["template"]["spec"]
        (self.container,) = spec["containers"]
        name, service = f"{stateful_set['metadata']['name']}-{number}", stateful_set["spec"]["serviceName"]
        assert manifests_by_name["Service", service]["spec"]["publishNotReadyAddresses"]
        self.files = tempfile.TemporaryDirectory(prefix="magpie-outer-")
        Path(self.files.name).chmod(0o755)
        security = {**spec["securityContext"], **self.container["securityContext"]}
        command = ["docker", "run", "--detach", "--network", network, "--hostname", name, "--network-alias", f"{name}.{service}",
                   "--dns", "127.0.0.1", "--dns-option", "timeout:1", "--dns-option", "attempts:1",  # Unknown names fail quickly, as in Kubernetes.
                   "--add-host", "kubernetes.default:192.0.2.1",  # The preStop hook tests DNS with this name.
                   "--user", f"{security['runAsUser']}:{security['runAsGroup']}", "--security-opt", "no-new-privileges"]
        command += [f"--cap-drop={capability}" for capability in security["capabilities"]["drop"]]
        command += ["--read-only"] if security["readOnlyRootFilesystem"] else []
        for mount in self.container["volumeMounts"]:
            command += ["--volume", self.source(mount, spec, manifests_by_name) + mount["mountPath"]]
        variables = {}
        # The first pod's host has no zone label.
        fields = {"metadata.name": name, "metadata.labels['topology.kubernetes.io/zone']": f"zone-{number}" if number else ""}
        for variable in self.container["env"]:
            value = variable.get("value") or (fields[field["fieldPath"]] if (field := variable["valueFrom"].get("fieldRef")) else SECRET)
            variables[variable["name"]] = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], value)
        for variable in variables.items():
            command += ["--env", "=".join(variable)]
        self.id = output([*command, IMAGE], 60).strip()
        self.address = output(["docker", "inspect", "--format", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", self.id], 30).strip()

    def source(self, mount, spec, manifests_by_name):
        """What is mounted: files of a ConfigMap, or an empty volume."""
        for volume in spec["volumes"]:
            if volume["name"] == mount["name"]:
                for file, text in manifests_by_name["ConfigMap", volume["configMap"]["name"]]["data"].items():
                    (Path(self.files.name) / file).write_text(text)
                return f"{self.files.name}:"
        return ""

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.remove()
        self.files.cleanup()

    def remove(self):
        if self.id:
            output(["docker", "rm", "--force", "--volumes", self.id], 60)
        self.id = None

    def pre_stop(self):
        """Starts the hook, which ends with the container at the latest."""
        return subprocess.Popen(["docker", "exec", self.id, *self.container["lifecycle"]["preStop"]["exec"]["command"]], stdin=subprocess.DEVNULL)

    def run(self, command):
        return output(["docker", "exec", self.id, "sh", "-c", command], 60)

    def passes(self, probe):
        asked = self.container[probe]["httpGet"]
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == asked["port"])
        return http(port, asked["path"], host=self.address)[0] == 200


def manifests(directory):
    return list(yaml.safe_load_all(output([str(KUBECTL), "kustomize", str(directory)], 60)))


CASES = {
    "Kubernetes knows every field of the manifests": schemas,
    "the manifests keep nodes apart and the API closed": rules,
    "three pods form a cluster": pods,
}
LONG_CASES = {"a rollout keeps the majority of the pods": lambda magpie: pods(magpie, rolls_out=True)}
