"""The manifests for Kubernetes: against its schemas, and as containers that have what the manifests give them."""

import contextlib
import json
import os
import re
import subprocess
import tempfile
import time
from pathlib import Path

import pytest

from clients import Paho
from deployment.manifests import kustomized, overlaid, validate, variables_of
from kit import ROOT
from kit.api import Api, Http
from kit.programs import output
from report import wait_until

pytestmark = [pytest.mark.docker, pytest.mark.interfaces]

IMAGE = "magpie-outer-pod"
SECRET = "the same for all"


def test_kubernetes_knows_every_field_of_the_manifests():
    """Alone, and below the overlay that docs/guides/kubernetes.md shows."""
    shown = re.search(r"```yaml\n(# kustomization.yaml\n.*?)```", (ROOT / "docs" / "guides" / "kubernetes.md").read_text(), re.DOTALL)[1]
    changed = list(overlaid(shown).values())
    version = output([ROOT / "deploy/release/version"]).strip()
    for change in (f"registry.example/magpiemq:{version}", "LoadBalancer", "100Gi", "'limits': {'memory': '2Gi'}"):
        assert change in str(changed), f"the overlay does not bring {change}"
    for manifest in [*kustomized().values(), *changed]:
        validate(manifest)


def test_the_manifests_keep_nodes_apart_and_the_api_closed():
    """What only Kubernetes itself could enforce is at least asked for."""
    found = {name: manifest.get("spec") for name, manifest in kustomized().items()}
    template = found["StatefulSet", "magpie"]["template"]
    ours = {"matchLabels": template["metadata"]["labels"]}
    apart = template["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
    assert {"topologyKey": "kubernetes.io/hostname", "labelSelector": ours} in apart, "two nodes may share a host"
    spread = [(rule["topologyKey"], rule["labelSelector"]) for rule in template["spec"]["topologySpreadConstraints"]]
    assert ("topology.kubernetes.io/zone", ours) in spread, "the nodes are not spread over zones"
    assert found["PodDisruptionBudget", "magpie"] == {"maxUnavailable": 1, "selector": ours}, "the budget allows more than one eviction"
    for service in ("magpie", "magpie-http", "magpie-ready"):
        spec = found["Service", service]
        assert spec["selector"] == ours["matchLabels"] and not spec.get("publishNotReadyAddresses"), f"{service} does not route to the ready nodes"
    assert found["Service", "magpie-ready"]["clusterIP"] == "None", "magpie-ready has a DNS record without a ready pod"

    def admitted(port):
        ingress = [rule for rule in found["NetworkPolicy", "magpie"]["ingress"] if {"port": port} in rule.get("ports", [{"port": port}])]
        return [peer for rule in ingress for peer in rule.get("from") or ["everybody"]]

    labelled = {"matchLabels": {"magpiemq/api-client": "true"}}
    for port, peers in ((1883, ["everybody"]), (7883, [{"podSelector": ours}]), (9883, [{"podSelector": labelled}, {"namespaceSelector": labelled}])):
        assert admitted(port) == peers, f"port {port} admits {admitted(port)}"


@pytest.mark.parametrize("rolls_out", [pytest.param(False, id="at the start"), pytest.param(True, id="through a rollout", marks=pytest.mark.long)])
def test_three_pods_form_a_cluster(magpie, rolls_out):
    """The nodes find each other by the names of the headless service, and the probes tell when they are ready."""
    found = kustomized()
    stateful_set = found["StatefulSet", "magpie"]
    output([ROOT / "deploy/release/image", magpie, IMAGE], 180)
    with contextlib.ExitStack() as stack:
        network = f"magpie-outer-pods-{os.getpid()}"
        output(["docker", "network", "create", network], 30)
        stack.callback(output, ["docker", "network", "rm", network], 30)
        started = time.monotonic()
        running = [stack.enter_context(Pod(stateful_set, found, number, network)) for number in range(stateful_set["spec"]["replicas"])]
        wait_until("the pods are ready", 90, lambda: all(pod.passes("readinessProbe") for pod in running))
        ready = time.monotonic() - started
        assert all(pod.passes("livenessProbe") for pod in running), "a ready pod is not alive"
        running[0].run("echo secret of anna | magpie ctl user add anna")
        wait_until("all pods know the user", 10, lambda: all("anna" in pod.run("magpie ctl user list") for pod in running))
        clients = [Paho(1883, 5, host=pod.address, user=("anna", "secret of anna")) for pod in running]
        for client in clients:
            client.subscribe(("pods", 1))
        clients[0].publish("pods", b"hello", 1)
        for client in clients:
            assert [m.payload for m in client.take(1)] == [b"hello"], "the message did not come"
            client.close()
        run_backup_job(found["CronJob", "magpie-backup"], running[0], network)
        zones = [node["zone"] for node in json.loads(running[0].run("magpie ctl --json nodes"))["nodes"]]
        assert sorted(zones, key=str) == [None, "zone-1", "zone-2"], f"the zones are {zones}"
        if rolls_out:
            roll_out(running, network, stack, lambda: Pod(stateful_set, found, 0, network))
    print(f"ready after {ready:.1f} s")


def roll_out(running, network, stack, new_first):
    """A rollout deletes the last pod while the first is lost with its volume. Then the whole StatefulSet is deleted."""
    first, second, last = running
    # Stands in for the DNS record that Kubernetes keeps while a pod is ready.
    record = output(["docker", "run", "--detach", "--network", network, "--network-alias", "magpie-ready", "--entrypoint", "sleep", IMAGE, "600"], 60).strip()
    stack.callback(output, ["docker", "rm", "--force", "--volumes", record], 60)

    def ends(hook, seconds):
        with contextlib.suppress(subprocess.TimeoutExpired):
            assert hook.wait(seconds) == 0, "the preStop hook failed"
        return hook.returncode is not None

    def is_needed(pod):
        return Http(pod.address, 9883, seconds=3).request("GET", "/stoppablez").status == 503

    wait_until("a healthy cluster can spare a pod", 30, lambda: not is_needed(last))
    # An eviction and a rollout delete two pods at once.
    hooks = {pod: pod.pre_stop() for pod in (second, last)}
    while hooks:
        wait_until("one hook ends", 90, lambda: any(hook.poll() is not None for hook in hooks.values()))
        leaving = next(pod for pod, hook in hooks.items() if hook.poll() is not None)
        assert ends(hooks.pop(leaving), 1) and not any(ends(hook, 5) for hook in hooks.values()), "two pods stop at once"
        # This stands in for its restart.
        leaving.run("magpie ctl undrain")
    first.remove()
    wait_until("the loss is noticed", 30, lambda: is_needed(last))
    hook = last.pre_stop()
    # Longer than the hook waits when no pod is ready.
    assert not ends(hook, 15), "the hook lets the majority go"
    assert second.passes("readinessProbe"), "the Services have no pod, although the cluster serves"

    first = stack.enter_context(new_first())
    wait_until("the new pod is ready", 90, lambda: first.passes("readinessProbe"), every=0.01)
    status = Api(first.address, 9883, SECRET).get("/status")
    voting = [group["group"] for group in status["groups"] if status["node_id"] in group["voters"]]
    assert len(voting) == 9, f"the new pod is ready, but votes only in {voting}"
    assert ends(hook, 30), "the hook still waits"
    output(["docker", "stop", last.id], 60)
    wait_until("the remaining pods are ready", 30, lambda: first.passes("readinessProbe") and second.passes("readinessProbe"))
    client = Paho(1883, 5, host=first.address, user=("anna", "secret of anna"))
    for number in range(32):
        assert client.publish(f"pods/{number}", b"", 1) < 0x80, "a message is refused"
    client.close()

    output(["docker", "kill", record], 60)
    wait_until("the pod is needed", 30, lambda: is_needed(first))
    assert ends(first.pre_stop(), 60), "the hook blocks the deletion of the StatefulSet"


def run_backup_job(cron_job, pod, network):
    """Runs the CronJob's container, with one pod standing in for the Service."""
    spec = cron_job["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    (container,) = spec["containers"]
    user = spec["securityContext"]["runAsUser"]
    command = ["docker", "run", "--rm", "--read-only", "--network", network, "--add-host", f"magpie-http:{pod.address}", "--user", str(user),
               "--tmpfs", f"{container['volumeMounts'][0]['mountPath']}:uid={user}", "--env", f"{container['env'][0]['name']}=the same for all"]
    said = output([*command, IMAGE, *container["args"]], 60)
    assert said.startswith("wrote /backups/magpie-"), f"the backup job said: {said}"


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
        # The first pod's host has no zone label.
        for variable in variables_of(self.container, name, f"zone-{number}" if number else "", lambda _: SECRET).items():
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
        return Http(self.address, port, seconds=3).request("GET", asked["path"]).status == 200
