"""An operator's shell in one namespace of Kubernetes, and the commands of the guide."""

import contextlib
import itertools
import json
import re
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Self

import yaml

from deployment.helm.chart import CHART
from kit import ROOT
from kit.cluster import free_ports
from kit.load import Load
from kit.manual import blocks
from kit.programs import output, running
from report import Failure, check, wait_until

REPOSITORY = "registry.example/magpiemq"
VERSION = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
IMAGE = f"{REPOSITORY}:{VERSION}"
# The load has no credentials, and all hosts share the CPUs of one machine.
SETTINGS = {"allow_anonymous": True, "partitions": 2, "cluster.pause_max": "3s"}
NODES = "--selector app.kubernetes.io/name=magpie"
PATIENCE_S = 480
NUMBERS = itertools.count()


def block(text: str, page: str = "guides/kubernetes.md") -> str:
    """The first shell block of the page that has this text."""
    found = [it for it in blocks(page, "sh") if text in it]
    check(found, f"no shell block of {page} has {text!r}")
    return found[0]


def line(text: str) -> str:
    """The line of that block that has the text."""
    return next(it for it in block(text).splitlines() if text in it)


@dataclass(frozen=True)
class Kubernetes:
    """The directory that `start` fills, and the PATH with the clients."""

    home: Path
    path: str


class Namespace:
    """Admits only pods of the Pod Security Standard `restricted`. The shell runs in a directory with a copy of deploy/."""

    def __init__(self, kubernetes: Kubernetes) -> None:
        self.kubernetes = kubernetes
        self.name = f"case-{next(NUMBERS)}"
        self.home = kubernetes.home / self.name
        self.clone = self.home / "magpiemq"
        self.environment = {"PATH": kubernetes.path, "HOME": str(self.home), "KUBECONFIG": str(self.home / "kubeconfig")}

    def __enter__(self) -> Self:
        shutil.copytree(ROOT / "deploy", self.clone / "deploy")
        shutil.copy(self.kubernetes.home / "kubeconfig", self.home)
        self.create([{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": self.name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}])
        self.sh(f"kubectl config set-context --current --namespace {self.name}")
        self.sh(line("kubectl create secret generic magpie "))
        return self

    def __exit__(self, *_: object) -> None:
        """Frees the hosts and the disk for the next test."""
        self.sh("kubectl delete statefulsets,cronjobs,jobs --all")
        self.sh("kubectl delete pods --all --grace-period 1")
        for claim in self.get("pvc"):
            if volume := claim["spec"].get("volumeName"):
                shutil.rmtree(self.get(f"pv {volume}")["spec"]["local"]["path"])

    def command(self, script: str) -> list[object]:
        return [self.kubernetes.home / "enter", "bash", "-euo", "pipefail", "-c", script]

    def sh(self, script: str, **options: Any) -> str:
        return output(self.command(script), PATIENCE_S, cwd=self.clone, env=self.environment, **options)

    def create(self, objects: list[dict[str, Any]]) -> None:
        self.sh("kubectl create --filename -", stdin=yaml.safe_dump_all(objects))

    def get(self, arguments: str) -> Any:
        found = json.loads(self.sh(f"kubectl get {arguments} --output json"))
        return found.get("items", found)

    def ctl(self, arguments: str, pod: str = "magpie-0") -> str:
        return self.sh(f"kubectl exec {pod} -- magpie ctl {arguments}")

    def write(self, name: str, values: dict[str, Any]) -> None:
        (self.clone / name).write_text(yaml.safe_dump(values))

    def upgrade(self, flags: str = "") -> str:
        """Installs or upgrades the release with values.yaml, and returns its notes."""
        return self.sh(f"{line('helm upgrade --install').strip()} {flags}")

    def wait_until(self, what: str, condition: Callable[[], object]) -> None:
        """A failure shows the pods, the latest events and the ends of the nodes' logs."""
        try:
            wait_until(what, PATIENCE_S, condition, every=2)
        except Failure as error:
            state = self.sh(f"kubectl get pods -o wide; kubectl events | tail -20; kubectl logs {NODES} --prefix --tail 8", code=None)
            raise Failure(f"{error}\n{state}") from None

    def containers(self) -> dict[str, dict[str, Any]]:
        """The status of each node's container, by the name of its pod."""
        return {pod["metadata"]["name"]: status for pod in self.get(f"pods {NODES}") for status in pod["status"].get("containerStatuses", ())}

    def identities(self) -> set[str]:
        return {pod["metadata"]["uid"] for pod in self.get(f"pods {NODES}")}

    def await_ready(self, count: int = 3) -> None:
        """Waits until exactly so many pods exist, and all are Ready and have the newest revision."""
        def are_ready() -> bool:
            stateful_set, *pods = self.get(f"statefulsets,pods {NODES}")
            status = stateful_set["status"]
            return status.get("observedGeneration") == stateful_set["metadata"]["generation"] and len(pods) == count and all(
                pod["metadata"]["labels"]["controller-revision-hash"] == status["updateRevision"] and "deletionTimestamp" not in pod["metadata"]
                and ("Ready", "True") in ((it["type"], it["status"]) for it in pod["status"].get("conditions", ())) for pod in pods)

        self.wait_until(f"{count} pods are Ready", are_ready)

    def await_job(self, arguments: str) -> None:
        self.wait_until(f"the job {arguments} ends", lambda: self.sh(f"kubectl get job {arguments} -o jsonpath='{{..status.conditions}}'"))
        check(self.sh(f"kubectl get job {arguments} -o jsonpath='{{..status.succeeded}}'") == "1", f"the job {arguments} has failed")

    def back_up(self) -> None:
        """Gives the backup job its key, and takes the first backup."""
        self.sh(block("kubectl create job first", "guides/backup.md"))
        self.await_job("first")

    def memory_limit_mib(self) -> int:
        """The limit with which the first node plans, as the guide's command prints it."""
        (limit,) = re.findall(r"(?m)^memory +\d+ MiB of (\d+) MiB", self.sh(block("magpie ctl status")))
        return int(limit)

    @contextlib.contextmanager
    def load(self) -> Iterator[Load]:
        """Two publishers and a subscriber use the Service during the block. Every acknowledged message must arrive."""
        port = free_ports(1)
        address = self.get("service magpie")["spec"]["clusterIP"]
        inside = f"EXEC:{self.kubernetes.home / 'enter'} socat - TCP\\:{address}\\:1883\\,connect-timeout=3,nofork"
        publishers: list[Any] = [SimpleNamespace(name=f"the Service ({number})") for number in range(2)]
        with running(["socat", f"TCP-LISTEN:{port},bind=127.0.0.1,reuseaddr,fork", inside], self.home / "socat.log"):
            with Load(publishers, pause_s=0.2, patience_s=PATIENCE_S, balancer=port) as load:
                yield load
                load.progress()
            print(load.summary())
