"""Releases of the chart against a real API server: installed, upgraded, rolled back, adopted and uninstalled."""

import collections
import itertools
import json
import re

import pytest

from deployment.helm.application import IMAGE, application
from deployment.helm.chart import CHART, example, helm, manual, refused, released_chart, value_sets
from deployment.helm.control_plane import ControlPlane
from deployment.manifests import custom_definitions, kustomized
from kit.programs import from_conda, output
from report import Failure, wait_until

pytestmark = [pytest.mark.default, pytest.mark.long, pytest.mark.timeout(900)]

# The zones are unequal, so an even spread of pods is no accident.
HOSTS = {f"host-{zone}{number}": zone for zone, count in {"a": 6, "b": 2, "c": 2}.items() for number in range(count)}
NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def plane():
    with ControlPlane(from_conda("kubernetes", "kubernetes-server=1.34", "etcd") / "bin") as plane:
        prepare(plane)
        yield plane


@pytest.fixture(scope="module", params=["Helm 4", "Helm 3"])
def binary(request):
    """The previous major version of Helm merges changes differently."""
    return "helm" if request.param == "Helm 4" else from_conda("helm3", "kubernetes-helm=3") / "bin/helm"


@pytest.fixture
def namespace(plane, binary):
    return Namespace(plane, binary)


def prepare(plane):
    """Creates hosts, and the kinds of cert-manager and the Prometheus Operator."""
    capacity = {"cpu": "1000", "memory": "1000Gi", "pods": "1000"}
    plane.apply({
        "apiVersion": "v1", "kind": "Node", "status": {"capacity": capacity, "allocatable": capacity},
        "metadata": {"name": host, "labels": {"kubernetes.io/hostname": host, "kubernetes.io/os": "linux", "topology.kubernetes.io/zone": zone}},
    } for host, zone in HOSTS.items())
    plane.apply(custom_definitions())
    plane.kubectl("wait", "--for=condition=Established", "customresourcedefinitions", "--all")


class Namespace:
    """A new namespace that admits only pods of the Pod Security Standard `restricted`."""

    def __init__(self, plane, binary):
        self.plane, self.binary, self.name = plane, binary, f"case-{next(NUMBERS)}"
        self.helm_version = re.search(r"\d+", output([binary, "version", "--short"], 30))[0]
        plane.apply([{"apiVersion": "v1", "kind": "Namespace",
                      "metadata": {"name": self.name, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}}])
        self.kubectl("create", "secret", "generic", "magpie", "--from-literal=cluster-secret=first", "--from-literal=api-token=second")

    def kubectl(self, *arguments):
        return self.plane.kubectl("--namespace", self.name, *arguments)

    def get(self, *arguments):
        found = json.loads(self.kubectl("get", *arguments, "--output", "json"))
        return found.get("items", found)

    def helm(self, *arguments):
        return output([self.binary, "--namespace", self.name, *arguments], 120, env=self.plane.environment)

    def deploy(self, values="{}", *flags, release="magpie", chart=CHART):
        return helm("upgrade", "--install", "--namespace", self.name, release, chart, *flags, values=values, binary=self.binary, env=self.plane.environment)

    def hosts(self, name, count, label="app.kubernetes.io/name"):
        """Provides a volume for each claim, and returns the hosts to which the scheduler assigns the pods with that name."""
        hosts = []

        def are_assigned():
            volumes = [{
                "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": claim["metadata"]["uid"]},
                "spec": {"accessModes": claim["spec"]["accessModes"], "capacity": claim["spec"]["resources"]["requests"], "hostPath": {"path": "/unused"},
                         "storageClassName": claim["spec"].get("storageClassName", ""), "claimRef": {"namespace": self.name, "name": claim["metadata"]["name"]}},
            } for claim in self.get("persistentvolumeclaims") if claim["status"]["phase"] == "Pending"]
            if volumes:
                self.plane.apply(volumes)
            hosts[:] = [pod["spec"].get("nodeName") for pod in self.get("pods", "--selector", f"{label}={name}")]
            return len(hosts) == count and all(hosts)

        try:
            wait_until(f"{count} pods of {name} have a host", 90, are_assigned, every=0.5)
        except Failure as error:
            raise Failure(f"{error}\n{self.kubectl('get', 'events')}") from error
        return hosts

    def memory_limit(self) -> str | None:
        return self.get("statefulset", "magpie")["spec"]["template"]["spec"]["containers"][0]["resources"].get("limits", {}).get("memory")

    def identities(self, kinds):
        return {(found["kind"], found["metadata"]["name"]): found["metadata"]["uid"] for found in self.get(kinds)}


def test_each_set_of_values_installs_and_its_pods_are_admitted_and_scheduled(plane, binary):
    """The controllers create the pods of the nodes and of a backup job, and the scheduler finds hosts for them."""
    for name, values in value_sets().items():
        namespace = Namespace(plane, binary)
        namespace.plane.apply([{"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "archive", "namespace": namespace.name},
                                "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}])
        notes = namespace.deploy(values)
        (stateful_set,) = namespace.get("statefulsets")
        release, replicas = stateful_set["metadata"]["name"], stateful_set["spec"]["replicas"]
        namespace.plane.kubectl(*re.search(r"kubectl (.* create job .*)", notes)[1].split())
        hosts = namespace.hosts(release, replicas)
        namespace.hosts(f"{release}-backup", 1)
        assert name == "trial" or len(set(hosts)) == replicas, f"{name}: nodes share a host: {hosts}"
        if name == "cert-manager":
            zones = collections.Counter(HOSTS[host] for host in hosts)
            assert zones == {"a": 2, "b": 2, "c": 2}, f"the pods are in the zones {zones}"
            custom = sorted(name for _, name in namespace.identities("certificates,servicemonitors,prometheusrules"))
            assert custom == ["magpie", "magpie", "magpie-cluster-tls", "magpie-tls"], f"the custom resources are {custom}"


def test_upgrades_a_rollback_and_a_reinstallation_keep_the_secret_and_the_claims(namespace):
    def revision():
        wait_until("the controller has seen the StatefulSet", 30, lambda: (found := namespace.get("statefulset", "magpie"))["status"].get(
            "observedGeneration") == found["metadata"]["generation"], every=0.2)
        return namespace.get("statefulset", "magpie")["status"]["updateRevision"]

    namespace.deploy()
    namespace.hosts("magpie", 3)
    secret, first = namespace.get("secret", "magpie"), revision()
    claims = namespace.identities("persistentvolumeclaims")
    for values in ("{}", "replicas: 4"):
        namespace.deploy(values)
        assert revision() == first, f"an upgrade to {values} restarts the nodes"
    namespace.hosts("magpie", 4)
    # The defaults remove the load balancer, whose class cannot change.
    for name in ("trial", "defaults", "cert-manager"):
        namespace.deploy(value_sets()[name])
    # This also returns from S3 to the claim that was kept, which a rollback of Helm 3 cannot do.
    namespace.deploy("settings: {log_level: debug}")
    assert revision() != first, "a new setting restarts no node"
    assert not namespace.get("certificates,servicemonitors,prometheusrules"), "the upgrade leaves custom resources"
    namespace.helm("rollback", "magpie", "1")
    assert revision() == first, "the rollback leaves other pods than the first release had"
    namespace.helm("uninstall", "magpie")
    assert not (left := namespace.identities("statefulsets,services,cronjobs,networkpolicies,poddisruptionbudgets")), f"uninstall leaves {left}"
    assert claims.items() <= namespace.identities("persistentvolumeclaims").items() and len(claims) == 4, "data or backups went with the release"
    namespace.deploy()
    assert claims.items() <= namespace.identities("persistentvolumeclaims").items(), "a new release does not use the claims that were kept"
    assert namespace.get("secret", "magpie") == secret, "the Secret has changed"


def test_only_a_new_cluster_gets_a_memory_limit(plane, binary):
    def check_limit(expected, values="{}", *flags):
        warns = "WARNING: The nodes have no memory limit" in namespace.deploy(values, *flags)
        assert (namespace.memory_limit(), warns) == (expected, expected is None), f"after {values} {flags}"

    namespace = Namespace(plane, binary)
    check_limit("1Gi")
    namespace.hosts("magpie", 3)
    namespace.kubectl(*documented("kubectl delete statefulset magpie --cascade"))
    check_limit("3Gi", "resources: {requests: {memory: 3Gi}}")
    check_limit("16Gi", "resources: {limits: {memory: 16Gi}}")
    # The request of 1 GiB may now be too little.
    check_limit(None)
    namespace.helm("uninstall", "magpie")
    check_limit(None)

    namespace = Namespace(plane, binary)
    namespace.deploy(chart=released_chart("0.7.0"))
    for flags in (["--reuse-values"], []):
        check_limit(None, "{}", *flags)

    namespace = Namespace(plane, binary)
    assert "WARNING" not in namespace.deploy("settings: {memory_max: 4GiB}") and namespace.memory_limit() is None, "a limit undercuts memory_max"


def test_the_volume_size_changes_without_a_restart(namespace):
    """As docs/guides/kubernetes.md describes it, apart from the claims, which need a storage driver."""
    namespace.deploy()
    namespace.hosts("magpie", 3)
    pods = namespace.identities("pods")
    namespace.kubectl(*documented("kubectl delete statefulset magpie --cascade"))
    namespace.deploy("storage: {size: 100Gi}")
    owner = namespace.get("statefulset", "magpie")["metadata"]["uid"]
    wait_until("the new StatefulSet owns the pods", 30, lambda: all(
        [reference["uid"] for reference in pod["metadata"].get("ownerReferences", ())] == [owner] for pod in namespace.get("pods")), every=0.5)
    assert namespace.identities("pods") == pods, "pods were replaced"


def test_a_release_adopts_the_plain_manifests(namespace):
    kinds = "statefulsets,services,cronjobs,persistentvolumeclaims,networkpolicies,poddisruptionbudgets"
    namespace.plane.apply(kustomized().values(), "--namespace", namespace.name)
    namespace.kubectl("patch", "service", "magpie", "--patch", '{"spec": {"type": "LoadBalancer"}}')
    namespace.hosts("magpie", 3)
    before = namespace.identities(kinds)
    flags = documented("helm install magpie deploy/helm/magpie -f values.yaml --take-ownership")[5:]
    namespace.deploy("{}", *(flags[:-1] if namespace.helm_version == "3" else flags))
    assert namespace.identities(kinds) == before, "objects were replaced or added"
    namespace.deploy("{replicas: 4, image: {tag: newer}, backup: {schedule: 5 * * * *}}")
    pod = namespace.get("statefulset", "magpie")["spec"]["template"]["spec"]
    assert (pod["containers"][0]["image"], set(pod["volumes"][0])) == ("magpiemq:newer", {"name", "downwardAPI"}), f"the pods are {pod}"
    assert namespace.memory_limit() is None, "the adoption adds a memory limit"
    assert namespace.get("service", "magpie")["spec"]["type"] == "LoadBalancer", "clients have lost their load balancer"
    assert namespace.get("cronjob", "magpie-backup")["spec"]["schedule"] == "5 * * * *", "the release has not taken over the CronJob"


def test_two_releases_share_a_namespace(namespace):
    """The second has the longest name that the chart permits."""
    names = ("magpie", "m" * 45)
    for name in names:
        namespace.deploy(release=name)
    for name in names:
        namespace.hosts(name, 3)
    selectors = {json.dumps(found["spec"]["selector"]) for found in namespace.get("services")}
    assert len(selectors) == 2, f"the Services select {selectors}"


def test_a_release_of_the_first_chart_upgrades(namespace):
    """With --reuse-values, Helm passes the old chart's defaults instead of the new one's."""
    kinds = "statefulsets,services,cronjobs,persistentvolumeclaims,networkpolicies,poddisruptionbudgets"
    namespace.deploy("replicas: 4", chart=released_chart("0.4.0"))
    namespace.hosts("magpie", 4)
    before = namespace.identities(kinds)
    for values, *flags in (("{}", "--reuse-values"), ("{replicas: 4, ipFamilyPolicy: PreferDualStack}",)):
        namespace.deploy(values, *flags)
        assert namespace.identities(kinds) == before, f"{flags}: objects were replaced or added"
    assert "Prune=false" in str(namespace.get("persistentvolumeclaim", "magpie-backups")["metadata"]["annotations"]), "the existing claim is unprotected"


def test_an_installed_dependency_keeps_its_name(namespace):
    """A wrapper of chart 0.4.0 upgrades, sets `enabled`, gets a second copy, and is then installed again over its claims."""
    def deploy(values, chart=CHART):
        namespace.helm("upgrade", "--install", "chat", str(application(values, chart, own_objects=False)))
        return sorted(name for _, name in namespace.identities("statefulsets"))

    enabled = IMAGE | {"enabled": True}
    deploy({"magpie": IMAGE}, released_chart("0.4.0"))
    namespace.hosts("chat", 3)
    before = namespace.identities("statefulsets,services,persistentvolumeclaims")
    for values in (IMAGE, enabled):
        deploy({"magpie": values})
        assert namespace.identities("statefulsets,services,persistentvolumeclaims") == before, f"{values}: objects were replaced or added"
    names = deploy({"magpie": enabled, "edge": enabled})
    assert names == ["chat", "chat-edge"], f"the StatefulSets are {names}"
    namespace.helm("uninstall", "chat")
    with refused("set fullnameOverride to chat to use it"):
        deploy({"magpie": enabled})
    assert deploy({"magpie": enabled | {"fullnameOverride": "chat"}}) == ["chat"], "the remedy does not work"


def test_the_restore_runbook_keeps_every_claim(namespace, tmp_path):
    """The objects at each step of the manual's restore. test_restores.py runs the commands of its pods."""
    file = tmp_path / "restore.yaml"
    file.write_text(example("restore.yaml"))
    namespace.deploy()
    namespace.hosts("magpie", 3)
    old = namespace.identities("persistentvolumeclaims")
    namespace.deploy("{}", *documented("helm upgrade magpie deploy/helm/magpie -f values.yaml --set")[5:])
    # Helm must not try to adopt a claim that the StatefulSet has created.
    namespace.deploy("{}", "--values", file)
    namespace.kubectl(*documented("kubectl delete job --selector"))
    namespace.kubectl(*documented("kubectl delete statefulset magpie\n"))
    # There is no kubelet to confirm that the pods have ended.
    namespace.kubectl("delete", "pods", "--all", "--force")
    values = "storage: {claimPrefix: data2}"
    for flags in ((), ("--set", f"restore.cluster={'a' * 32}")):
        namespace.deploy(values, "--values", file, *flags)
        (job,) = namespace.get("jobs", "--selector", "app.kubernetes.io/name=magpie-restore")
        namespace.hosts(job["metadata"]["name"], 1, label="job-name")
    assert "--cluster" in job["spec"]["template"]["spec"]["containers"][0]["args"], "other values have not replaced the Job"
    namespace.kubectl(*documented("kubectl delete job --selector"))
    namespace.deploy(values, "--values", file, *flags)
    assert namespace.get("job", job["metadata"]["name"])["metadata"]["uid"] != job["metadata"]["uid"], "the Job is not retried"
    assert namespace.get("cronjob", "magpie-backup")["spec"]["suspend"], "backups run without nodes"
    restored = namespace.identities("persistentvolumeclaims")
    namespace.deploy(values)
    namespace.hosts("magpie", 3)
    claim = namespace.get("pod", "magpie-0")["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"]
    assert {name for _, name in restored.keys() - old.keys()} == {claim}, f"the first node has {claim}, but the restore had {restored}"
    assert (old | restored).items() <= namespace.identities("persistentvolumeclaims").items(), "a claim was deleted"
    assert not namespace.get("cronjob", "magpie-backup")["spec"]["suspend"], "backups stay suspended"
    assert not namespace.get("jobs", "--selector", "app.kubernetes.io/name=magpie-restore"), "the Job remains"


def documented(start):
    """The arguments of the command in the manual that begins so."""
    return re.search(rf"{re.escape(start)}[^`#\n]*", manual())[0].split()[1:]
