"""Runs rendered pods without Kubernetes or an image, under their restrictions. Needs root. Unlike the suite `kubernetes`, it has IPv6.

A pod has its own network namespace, user and variables, and no capabilities. Its root is read-only, with the host's /usr and the image's
files. Only its mounts are writable. Claims are directories, and /etc/hosts stands in for the Services, which all lead to the first node.
"""

import contextlib
import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

from deployment.manifests import files_of, node_pod, of_kind, variables_of
from kit import ROOT
from kit.programs import output, run
from report import check, wait_until

NODES = 3
# The jobs and clients share the address after those of the nodes.
OTHER = NODES
ADDRESSES = {"IPv4": ("192.0.2.{}", "24"), "IPv6": ("fd00::{}", "64")}
PROBE = "import http.client, sys; c = http.client.HTTPConnection(sys.argv[1], sys.argv[2], timeout=2); c.request('GET', sys.argv[3]); print(c.getresponse().status)"


class Kubelet:
    """`families` are those of the pods, the primary one first."""

    def __init__(self, magpie, *families):
        self.magpie, self.families = magpie, families
        self.objects, self.nodes = {}, []
        self.secrets = {"magpie": {"cluster-secret": "a secret of 32 characters or more", "api-token": "a token of 32 characters or more"}}

    def __enter__(self):
        with contextlib.ExitStack() as self.stack:
            self.home = Path(self.stack.enter_context(tempfile.TemporaryDirectory(prefix="magpie-outer-")))
            self.connect()
            self.stack.callback(self.stop)
            self.stack = self.stack.pop_all()
        return self

    def __exit__(self, *_):
        self.stack.close()

    def connect(self):
        """Each namespace lasts until the input of its `cat` is closed."""
        holders = [self.stack.enter_context(subprocess.Popen(["unshare", "--net", "sh", "-c", "echo; exec cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE))
                   for _ in range(NODES + 1)]
        check(all(holder.stdout.readline() for holder in holders), "no network namespace can be created")
        self.enter = [["nsenter", f"--net=/proc/{holder.pid}/ns/net"] for holder in holders]
        links = "".join(f"; ip link add pod{number} master eth0 up type veth peer name eth0 netns {holders[number].pid}" for number in range(NODES))
        output([*self.enter[OTHER], "sh", "-ec", f"ip link add eth0 type bridge{links}"], 30)
        for number, enter in enumerate(self.enter):
            addresses = "".join(f"; ip address add {self.address(number, family)}/{ADDRESSES[family][1]} dev eth0{' nodad' * (family == 'IPv6')}" for family in self.families)
            output([*enter, "sh", "-ec", f"ip link set lo up; ip link set eth0 up{addresses}"], 30)

    def address(self, number, family=None):
        return ADDRESSES[family or self.families[0]][0].format(number + 1)

    def claim(self, name):
        return self.home / "claims" / name

    def apply(self, objects):
        """Creates the claims of these objects, with the directory that a new file system has."""
        self.objects = objects
        (stateful_set,) = of_kind(objects, "StatefulSet")
        self.prefix = stateful_set["spec"]["volumeClaimTemplates"][0]["metadata"]["name"]
        claims = [found["metadata"]["name"] for found in of_kind(objects, "PersistentVolumeClaim")]
        for name in claims + [f"{self.prefix}-magpie-{number}" for number in range(stateful_set["spec"]["replicas"])]:
            (self.claim(name) / "lost+found").mkdir(0o700, parents=True, exist_ok=True)

    def start(self, count=NODES):
        """Starts so many nodes, and waits for their readiness probes."""
        pod = node_pod(self.objects)
        (container,) = pod["spec"]["containers"]
        for number in range(count):
            with (self.home / f"{number}.log").open("w") as log:
                self.nodes.append(subprocess.Popen(self.command(pod, number, ["start"]), stdin=subprocess.DEVNULL, stdout=log, stderr=log))
        probe = container["readinessProbe"]["httpGet"]
        port = next(port["containerPort"] for port in container["ports"] if port["name"] == probe["port"])

        def is_ready(number):
            check(self.nodes[number].poll() is None, f"node {number} ended: {(self.home / f'{number}.log').read_text()[-1000:]}")
            command = [*self.enter[OTHER], sys.executable, "-c", PROBE, self.address(number), str(port), probe["path"]]
            return output(command, 30, code=None) == "200\n"

        wait_until("the pods are ready", 60, lambda: all(map(is_ready, range(count))), every=0.3)

    def stop(self):
        for node in self.nodes:
            node.kill()
            node.wait()
        self.nodes = []

    def execute(self, *arguments):
        """Like `kubectl exec magpie-0 -- magpie ARGUMENTS`."""
        return output(self.command(node_pod(self.objects), 0, arguments), 60)

    def client(self, *arguments):
        """Runs `magpie pub` or `sub` outside the nodes. The latter exits with 27 when its time is over."""
        ran = run([*self.enter[OTHER], self.magpie, *arguments], 60, code=None)
        check(ran.returncode in (0, 27 * (arguments[0] == "sub")), f"{arguments} ended with {ran.returncode}: {ran.stderr}")
        return ran.stdout

    def run(self, pod):
        """Runs the pod of a job, and returns its log."""
        return output(self.command(pod, OTHER, pod["spec"]["containers"][0]["args"]), 120)

    def command(self, pod, number, arguments):
        (container,) = pod["spec"]["containers"]
        security = pod["spec"]["securityContext"] | container["securityContext"]
        check(security["readOnlyRootFilesystem"] and security["runAsUser"] and security["capabilities"] == {"drop": ["ALL"]}, f"the pod has {security}")
        root = self.image()
        mounts = [("/usr", "/usr", True), (root / "programs", "/usr/local/bin", True), (self.magpie, "/usr/local/bin/magpie", True), ("/dev/null", "/dev/null", False)]
        volumes = {volume["name"]: volume for volume in pod["spec"].get("volumes", ())}
        for mount in container.get("volumeMounts", ()):
            volume = volumes.get(mount["name"]) or {"persistentVolumeClaim": {"claimName": f"{mount['name']}-magpie-{number}"}}
            (root / mount["mountPath"][1:]).mkdir(parents=True, exist_ok=True)
            mounts.append((self.volume(volume, pod, security["fsGroup"]), mount["mountPath"], mount.get("readOnly") or "persistentVolumeClaim" not in volume))
        steps = [["mount", "--bind", "-o", "ro" if read_only else "rw", source, f"{root}{target}"] for source, target, read_only in [(root, "", True), *mounts]]
        steps.append(["mount", "-t", "proc", "proc", root / "proc"])
        steps.append(["exec", "chroot", root, "setpriv", f"--reuid={security['runAsUser']}", f"--regid={security['runAsGroup']}", f"--groups={security['fsGroup']}",
                      "--no-new-privs", "--bounding-set=-all", "env", "-i", *map("=".join, self.variables(container, number).items()), "magpie", *arguments])
        return [*self.enter[number], "unshare", "--mount", "sh", "-ec", "\n".join(shlex.join(map(str, step)) for step in steps)]

    def image(self):
        root = Path(tempfile.mkdtemp(dir=self.home))
        root.chmod(0o755)
        for directory in ("usr", "proc", "dev", "tmp", "programs", "etc/magpie", "etc/ssl"):
            (root / directory).mkdir(parents=True)
        for link in ("bin", "lib", "lib64"):
            (root / link).symlink_to(f"usr/{link}")
        hosts = [(self.address(number), f"magpie-{number}.magpie-nodes") for number in range(NODES)]
        hosts += [(self.address(0, family), service["metadata"]["name"]) for service in of_kind(self.objects, "Service") for family in self.families_of(service)]
        files = {"programs/magpie": "", "dev/null": "", "etc/hosts": "".join(f"{address} {name}\n" for address, name in hosts),
                 "etc/magpie/defaults.toml": (ROOT / "deploy" / "docker" / "defaults.toml").read_text(),
                 "etc/ssl/cert.pem": Path("/etc/ssl/certs/ca-certificates.crt").read_text()}
        for file, text in files.items():
            (root / file).write_text(text)
        return root

    def families_of(self, service):
        is_dual = service["spec"].get("ipFamilyPolicy", "").endswith("DualStack")
        return self.families if is_dual else service["spec"].get("ipFamilies", self.families[:1])

    def volume(self, volume, pod, group):
        if "persistentVolumeClaim" in volume:
            directory = self.claim(volume["persistentVolumeClaim"]["claimName"])
            check(directory.exists(), f"the pod waits for the claim {directory.name}")
            os.chown(directory, 0, group)
            directory.chmod(0o2775)
            return directory
        directory = Path(tempfile.mkdtemp(dir=self.home))
        directory.chmod(0o755)
        files = self.secrets[volume["secret"]["secretName"]] if "secret" in volume else files_of(volume, pod, self.objects)
        for file, text in files.items():
            (directory / file).write_text(text)
        return directory

    def variables(self, container, number):
        variables = {"PATH": "/usr/local/bin:/usr/bin", "MAGPIE_DEFAULTS": "/etc/magpie/defaults.toml"}
        for source in container.get("envFrom", ()):
            variables |= self.secrets[source["secretRef"]["name"]]
        return variables | variables_of(container, f"magpie-{number}", f"zone-{number}", lambda secret: self.secrets[secret["name"]][secret["key"]])
