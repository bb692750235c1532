"""The life of one Helm release, with the values and commands of docs/guides/kubernetes.md."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from deployment.helm.chart import example, refused
from deployment.kubernetes.namespace import NODES, SETTINGS, Kubernetes, Namespace, block, line
from doors import make_certificate
from kit.programs import output, running

pytestmark = [pytest.mark.long, pytest.mark.story, pytest.mark.timeout(1800)]

RESTORE_JOB = "--selector app.kubernetes.io/name=magpie-restore"


@pytest.fixture(scope="module")
def namespace(kubernetes: Kubernetes) -> Iterator[Namespace]:
    with Namespace(kubernetes) as namespace:
        yield namespace


def test_the_chart_installs_with_the_values_of_the_guide(namespace: Namespace) -> None:
    # This stands in for cert-manager.
    make_certificate(namespace.clone)
    namespace.sh("kubectl create secret tls magpie-tls --cert server.pem --key server.key")
    values = yaml.safe_load(example("values.yaml"))
    values["settings"] |= SETTINGS
    # An hourly backup would change the files while a test reads them.
    values["backup"] = {"schedule": "@yearly"}
    namespace.write("values.yaml", values)
    assert "WARNING" not in namespace.upgrade()
    namespace.await_ready()
    assert len({pod["spec"]["nodeName"] for pod in namespace.get(f"pods {NODES}")}) == 3, "nodes share a host"
    assert namespace.memory_limit_mib() == 2048
    namespace.sh(line("user add anna"), stdin="the secret of anna\n")
    assert "anna" in namespace.ctl("user list", "magpie-2")
    with running(namespace.command(f"exec {line('port-forward')}"), namespace.home / "forward.log", env=namespace.environment) as forwarding:
        forwarding.await_output("Forwarding from", 120)
        token = "$(kubectl get secret magpie -o jsonpath='{.data.api-token}' | base64 --decode)"
        assert "</html>" in namespace.sh(f'curl --silent --fail-with-body --header "Authorization: Bearer {token}" http://127.0.0.1:9883/')


def test_the_backups_in_the_claim_are_listed_verified_and_copied_out(namespace: Namespace, magpie: Path) -> None:
    retain(namespace, "early")
    namespace.back_up()
    namespace.sh(block("kubectl create job backups"))
    printed = namespace.sh(block("magpie backups list"))
    assert re.search(rf"{cluster_id(namespace)} .* complete\n", printed) and "complete and intact" in printed, printed
    assert "complete and intact" in output([magpie, "inspect", namespace.clone / "backups"])
    namespace.sh(block("kubectl delete job backups"))


def test_a_deleted_pod_loses_no_message(namespace: Namespace) -> None:
    with namespace.load():
        before = namespace.identities()
        namespace.sh("kubectl delete pod magpie-0")
        namespace.await_ready()
        assert len(namespace.identities() - before) == 1


def test_a_node_gets_an_empty_volume(namespace: Namespace) -> None:
    before = nodes(namespace)["magpie-1"]["id"]
    with namespace.load():
        namespace.sh(block("kubectl delete pvc data-magpie-1"))
        namespace.await_ready()
        await_voters(namespace, 3)
    assert nodes(namespace)["magpie-1"]["id"] != before, "the node has kept its data"


def test_deleting_all_pods_at_once_loses_no_message(namespace: Namespace) -> None:
    with namespace.load():
        before = namespace.identities()
        namespace.sh(block("kubectl delete pod --selector"))
        namespace.await_ready()
        assert not namespace.identities() & before


def test_a_rollout_waits_for_a_drained_host(namespace: Namespace) -> None:
    """The evicted pod cannot leave its local volume, so the cluster needs the pod that the rollout deletes."""
    drained, other = (namespace.get(f"pod magpie-{number}")["spec"]["nodeName"] for number in range(2))
    with namespace.load() as load:
        before = namespace.identities()
        namespace.sh(f"kubectl drain {drained}")
        try:
            namespace.sh("kubectl rollout restart statefulset magpie")
            namespace.wait_until("the last pod logs why it stays", lambda: "magpie: " in namespace.sh("kubectl logs magpie-2"))
            assert "disruption budget" in namespace.sh(f"kubectl drain {other} --timeout 15s 2>&1", code=1)
            load.progress()
            last = namespace.get("pod magpie-2")["metadata"]
            assert last["uid"] in before and "deletionTimestamp" in last, "the rollout has not waited"
        finally:
            namespace.sh(f"kubectl uncordon {drained} {other}")
        namespace.await_ready()
        assert not namespace.identities() & before


def test_the_cluster_scales_to_five_nodes_and_back(namespace: Namespace) -> None:
    with namespace.load():
        before = namespace.identities()
        namespace.upgrade("--set replicas=5")
        namespace.await_ready(5)
        await_voters(namespace, 5)
        for count in (4, 3):
            last = f"magpie-{count}"
            namespace.upgrade(f"--set replicas={count}")
            namespace.await_ready(count)
            namespace.wait_until(f"{last} is down", lambda last=last: nodes(namespace)[last]["state"] == "down")
            namespace.sh(block("magpie ctl remove").replace("magpie-3", last))
            await_voters(namespace, count)
        assert namespace.identities() == before, "scaling has replaced pods"


def test_the_newest_backup_is_restored(namespace: Namespace) -> None:
    retain(namespace, "late")
    stop_for_restore(namespace, "data2")
    finish_restore(namespace)
    assert "the early message" in namespace.ctl("retained show early") and "late" not in namespace.ctl("retained list")


def test_the_backups_of_the_old_cluster_are_removed(namespace: Namespace) -> None:
    namespace.sh(block("kubectl create job backups"))
    (old_id,) = re.findall(r"(?m)^[0-9a-f]{32}", namespace.sh(line("magpie backups list")))
    namespace.sh(line("magpie backups remove").replace("--cluster ID", f"--cluster {old_id} --yes"))
    assert old_id not in namespace.sh(line("magpie backups list"))
    namespace.sh(block("kubectl delete job backups"))


def test_a_surviving_claim_is_restored_or_the_chart_says_why_not(namespace: Namespace) -> None:
    def host_of(claim: str) -> str:
        return namespace.get(f"pvc {claim}")["spec"]["volumeName"].partition("-")[0]

    def prepare(**more: object) -> None:
        namespace.write("restore.yaml", shown | {"restore": shown["restore"] | more})

    stop_for_restore(namespace, "data3")
    shown = yaml.safe_load(example("restore.yaml"))
    first, second, *_ = (claim for number in range(3) if host_of(claim := f"data-magpie-{number}") != host_of("magpie-backups"))
    for values, reason in (
        ({"fromClaims": [first]}, "To do without magpie-backups, set restore.useBackup to false"),
        ({"fromClaims": [first, second], "useBackup": False}, f"To do without {second}, remove it from restore.fromClaims"),
        ({"fromClaims": ["data-magpie-9"]}, "has no such claim"),
    ):
        prepare(**values)
        with refused(reason):
            namespace.sh(line("-f restore.yaml"))
    prepare(fromClaims=[first], useBackup=False)
    finish_restore(namespace)
    assert "the late message" in namespace.ctl("retained show late")


def stop_for_restore(namespace: Namespace, prefix: str) -> None:
    """Steps 1 and 2."""
    namespace.sh(block("--set replicas=0"))
    values = yaml.safe_load((namespace.clone / "values.yaml").read_text())
    values["storage"]["claimPrefix"] = prefix
    namespace.write("values.yaml", values)
    (namespace.clone / "restore.yaml").write_text(example("restore.yaml"))


def finish_restore(namespace: Namespace) -> None:
    """Steps 3 and 4."""
    namespace.sh(line("-f restore.yaml"))
    namespace.await_job(RESTORE_JOB)
    (new_id,) = re.findall(r"(?m)--cluster-id (\w+)$", namespace.sh(line("kubectl logs --follow")))
    namespace.write("values.yaml", yaml.safe_load((namespace.clone / "values.yaml").read_text()) | {"clusterId": new_id})
    namespace.sh(block("helm upgrade magpie deploy/helm/magpie -f values.yaml\n"))
    namespace.await_ready()
    assert cluster_id(namespace) == new_id


def retain(namespace: Namespace, text: str) -> None:
    namespace.sh(f"kubectl exec magpie-0 -- magpie pub -q 1 -r -t {text} -m 'the {text} message'")


def cluster_id(namespace: Namespace) -> str:
    return json.loads(namespace.ctl("--json status"))["cluster_id"]


def nodes(namespace: Namespace) -> dict[str, Any]:
    return {node["name"]: node for node in json.loads(namespace.ctl("--json nodes"))["nodes"]}


def await_voters(namespace: Namespace, count: int) -> None:
    """Waits until the cluster has so many nodes, and only these vote, as seen from each of them."""
    def have_settled() -> bool:
        members = json.loads(namespace.ctl("--json nodes"))["nodes"]
        ids = {node["id"] for node in members}
        return len(members) == count and all(
            len(group["voters"]) >= 3 and set(group["voters"]) <= ids
            for number in range(count) for group in json.loads(namespace.ctl("--json status", f"magpie-{number}"))["groups"])

    namespace.wait_until(f"{count} nodes vote", have_settled)
