"""A wrong image or setting, at the first install and in a running cluster, with the chart and with the plain manifests."""

import json
from collections.abc import Callable

import pytest
import yaml

from deployment.helm.chart import example, released_chart
from deployment.kubernetes.namespace import NODES, REPOSITORY, SETTINGS, VERSION, Namespace, block, line
from kit.programs import from_conda

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]

# A wrong tag then fails without a request to a registry.
VALUES = {"image": {"repository": REPOSITORY, "tag": VERSION, "pullPolicy": "Never"}, "settings": SETTINGS}
MISSPELLED = "log_levle"
CHECK_LOG = "kubectl logs job/magpie-check"


@pytest.mark.parametrize(("helm", "mistake", "reason"), [
    ("Helm 4", "image.tag=wrong", "ErrImageNeverPull"),
    ("Helm 3", f"settings.{MISSPELLED}=debug", "CrashLoopBackOff"),
])
def test_an_upgrade_corrects_a_first_install_whose_pods_cannot_start(namespace: Namespace, helm: str, mistake: str, reason: str) -> None:
    if helm == "Helm 3":
        namespace.environment["PATH"] = f"{from_conda('helm3', 'kubernetes-helm=3') / 'bin'}:{namespace.environment['PATH']}"
    namespace.write("values.yaml", VALUES)
    namespace.upgrade(f"--set {mistake}")
    await_waiting(namespace, reason)
    assert "WARNING" not in namespace.upgrade()
    namespace.await_ready()
    assert namespace.memory_limit_mib() == 1024
    pods = namespace.identities()
    namespace.upgrade()
    assert namespace.identities() == pods and namespace.get("statefulset magpie")["status"]["readyReplicas"] == 3, "an upgrade replaces pods that run"


def test_an_upgrade_with_a_wrong_setting_changes_no_pod(namespace: Namespace) -> None:
    namespace.write("values.yaml", VALUES)
    namespace.upgrade()
    namespace.await_ready()
    before = namespace.identities(), namespace.get("statefulset magpie")["spec"]
    namespace.sh(f"{line('helm upgrade --install').strip()} --set settings.{MISSPELLED}=debug", code=1)
    assert MISSPELLED in namespace.sh(f"{CHECK_LOG} 2>&1")
    assert (namespace.identities(), namespace.get("statefulset magpie")["spec"]) == before
    namespace.upgrade("--set settings.log_level=warn")
    assert namespace.get("statefulset magpie")["spec"] != before[1]


def test_an_unchecked_setting_stops_one_node_in_an_upgrade_from_chart_0_7_and_after_it(namespace: Namespace) -> None:
    """The upgrade also adds no memory limit."""
    namespace.write("values.yaml", VALUES)
    namespace.sh(f"helm install magpie {released_chart('0.7.0')} -f values.yaml")
    namespace.await_ready()
    with namespace.load() as load:
        for _ in ("the pods of chart 0.7.0", "those of this chart"):
            namespace.upgrade(f"--no-hooks --set settings.{MISSPELLED}=debug")
            restart_an_old_pod(namespace, load.progress)
            notes = namespace.upgrade()
            namespace.await_ready()
    assert "WARNING: The nodes have no memory limit" in notes
    assert [pod["spec"]["containers"][0]["resources"].get("limits") for pod in namespace.get(f"pods {NODES}")] == [None] * 3


def test_the_plain_manifests_survive_a_wrong_image_and_a_misspelled_setting(namespace: Namespace) -> None:
    def apply(tag: str, settings: dict[str, object]) -> None:
        overlay["images"][0]["newTag"] = tag
        (namespace.home / "overlay" / "kustomization.yaml").write_text(yaml.safe_dump(overlay))
        config.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
        namespace.sh("kubectl apply -k ../overlay")

    (namespace.home / "overlay").mkdir()
    config = namespace.clone / "deploy" / "kubernetes" / "magpie.toml"
    overlay = yaml.safe_load(example("kustomization.yaml"))
    never = "- {op: add, path: /spec/template/spec/containers/0/imagePullPolicy, value: Never}"
    overlay["patches"].append({"target": {"kind": "StatefulSet"}, "patch": never})
    tag = overlay["images"][0]["newTag"]
    apply("wrong", SETTINGS)
    await_waiting(namespace, "ErrImageNeverPull")
    apply(tag, SETTINGS)
    namespace.sh(block("kubectl delete pod --selector"))
    namespace.await_ready()
    assert namespace.memory_limit_mib() == 2048
    with namespace.load() as load:
        namespace.back_up()
        apply(tag, SETTINGS | {MISSPELLED: "debug"})
        restart_an_old_pod(namespace, load.progress)
        apply(tag, SETTINGS)
        namespace.await_ready()


def await_waiting(namespace: Namespace, reason: str) -> None:
    def reasons() -> list[str | None]:
        return [status["state"].get("waiting", {}).get("reason") for status in namespace.containers().values()]

    namespace.wait_until(f"all pods are in {reason}", lambda: reasons() == [reason] * 3)


def restart_an_old_pod(namespace: Namespace, progress: Callable[[], None]) -> None:
    """The rollout stops at the last pod. The first pod's container then restarts, and the cluster must regain its quorum."""
    namespace.wait_until("the last pod refuses the setting", lambda: MISSPELLED in namespace.sh("kubectl logs magpie-2 --tail 5", code=None))
    progress()
    before = namespace.containers()
    # A change of the pod makes the kubelet refresh its volumes at once.
    namespace.sh("kubectl annotate pod magpie-0 --overwrite touched=$RANDOM")
    progress()
    namespace.sh("kubectl exec magpie-0 -- sh -c 'kill 1'", code=None)

    def is_ready_again() -> bool:
        status = namespace.containers()["magpie-0"]
        assert MISSPELLED not in namespace.sh("kubectl logs magpie-0 --tail 5", code=None), "an old pod has the wrong setting"
        return status["restartCount"] > before["magpie-0"]["restartCount"] and status["ready"]

    namespace.wait_until("the restarted container is Ready", is_ready_again)
    progress()
    assert namespace.containers()["magpie-1"]["containerID"] == before["magpie-1"]["containerID"], "the rollout has continued"
