"""The manifests for Kubernetes: against its schemas, and as containers that have what the manifests give them."""

import contextlib
import os
import re
import shutil
import sys
import tempfile
import time
from pathlib import Path

import kubernetes_validate
import yaml
from clients import Paho
from compose import output
from nodes import http
from report import check, wait_until

ROOT = Path(__file__).resolve().parents[2]
# The oldest and the newest that they are for.
RELEASES = ("1.27", "1.37")
IMAGE = "magpie-outer-pod"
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
    for change in ("registry.example/magpiemq:0.3.0", "LoadBalancer", "100Gi"):
        check(change in str(laid_over), f"the overlay does not bring {change}")
    for manifest in plain + laid_over:
        for release in RELEASES:
            kubernetes_validate.validate(manifest, release, strict=True)
    return ", ".join(manifest["kind"] for manifest in plain)


def pods(magpie):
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
    return f"ready after {ready:.1f} s"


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
        shutil.copy(ROOT / "deploy" / "docker" / "defaults.toml", defaults)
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
        command = ["docker", "run", "--detach", "--rm", "--network", network, "--hostname", name, "--network-alias", f"{name}.{service}",
                   "--user", f"{security['runAsUser']}:{security['runAsGroup']}", "--security-opt", "no-new-privileges"]
        command += [f"--cap-drop={capability}" for capability in security["capabilities"]["drop"]]
        command += ["--read-only"] if security["readOnlyRootFilesystem"] else []
        for mount in self.container["volumeMounts"]:
            command += ["--volume", self.source(mount, spec, manifests_by_name) + mount["mountPath"]]
        variables = {}
        for variable in self.container["env"]:
            value = variable.get("value") or (name if "fieldRef" in variable["valueFrom"] else "the same for all")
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
        output(["docker", "rm", "--force", "--volumes", self.id], 60)
        self.files.cleanup()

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
    "three pods form a cluster": pods,
}
