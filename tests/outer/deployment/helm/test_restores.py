"""The restore Job, the claims that must survive, and IPv6. The pods run with the real binary."""

import contextlib
import hashlib
import json
import re
import time

import pytest
import yaml

from deployment.helm.chart import example, rendered, value_sets
from deployment.helm.kubelet import Kubelet
from deployment.helm.settings import config_of
from deployment.manifests import backup_pod, kustomized, node_pod, of_kind, restore_pod, validate
from kit.programs import output
from report import Failure

pytestmark = pytest.mark.default


def restoring(values, **restore):
    """The objects with the manual's restore.yaml, and with more values in it."""
    shown = yaml.safe_load(example("restore.yaml"))
    return rendered(json.dumps(values | shown | {"restore": shown["restore"] | restore}))


def test_the_restore_job_reads_what_the_backup_job_writes():
    for name in ("cert-manager", "existing-secrets", "trial"):
        values = yaml.safe_load(value_sets()[name])
        objects = restoring(values)
        pod, backup, node = (template(objects)["spec"] for template in (restore_pod, backup_pod, node_pod))
        (container,), (backup_container,) = pod["containers"], backup["containers"]
        validate(of_kind(objects, "Job")[0])
        assert container["args"][1] == backup_container["args"][4] and pod["volumes"][1:] == backup.get("volumes", []), f"{name}: the source is not the destination"
        access = (container.get("env", []), container.get("envFrom"), pod.get("serviceAccountName"))
        assert access == (backup_container["env"][1:], backup_container.get("envFrom"), backup.get("serviceAccountName")), f"{name}: the Job has {access}"
        assert all(pod.get(field) == node.get(field) for field in ("nodeSelector", "tolerations", "securityContext")), f"{name}: the pod is {pod}"
        labels = restore_pod(objects)["metadata"]["labels"].items()
        assert not any(found["spec"]["selector"].items() <= labels for found in of_kind(objects, "Service")), f"{name}: a Service selects the Job"
        assert of_kind(objects, "CronJob")[0]["spec"]["suspend"], f"{name}: backups run without nodes"
    names = restoring(yaml.safe_load(value_sets()["cert-manager"]))["Certificate", "magpie-cluster-tls"]["spec"]["dnsNames"]
    assert "magpie-2.magpie-nodes" in names, f"the certificate of a stopped cluster has only {names}"

    rehearsal = f"""
        replicas: 0
        backup: {{enabled: false, s3: {{region: eu-west-1}}, serviceAccount: {{create: true}}}}
        restore: {{enabled: true, source: s3://backups/production, cluster: {'a' * 32}, at: 2026-12-29T17:00:00Z, extraArgs: [--partitions, 32]}}"""
    objects = rendered(rehearsal)
    arguments = " ".join(restore_pod(objects)["spec"]["containers"][0]["args"])
    assert arguments == f"restore s3://backups/production --data-dir /var/lib/magpie --at 2026-12-29T17:00:00Z --cluster {'a' * 32} --partitions 32", arguments
    assert ("ServiceAccount", restore_pod(objects)["spec"]["serviceAccountName"]) in objects, "the Job's ServiceAccount is missing"


def test_neither_helm_nor_argo_cd_deletes_a_claim():
    def check_kept(objects, count):
        claims = of_kind(objects, "PersistentVolumeClaim")
        assert len(claims) == count, f"the claims are {claims}"
        for annotations in (claim["metadata"]["annotations"] for claim in claims):
            options = set(annotations.get("argocd.argoproj.io/sync-options", "").split(","))
            assert annotations["helm.sh/resource-policy"] == "keep" and options == {"Prune=false", "Delete=false"}, f"a claim has only {annotations}"

    check_kept(rendered(), 1)
    check_kept(restoring({}), 2)
    assert "Prune=false,Delete=false" in str(kustomized()["PersistentVolumeClaim", "magpie-backups"]), "Argo CD deletes the claim of the plain manifests"


def test_listeners_and_services_follow_the_ip_families():
    """Every listener and every Service for clients follows the values."""
    values = yaml.safe_load(value_sets()["cert-manager"])
    ports = {port["containerPort"] for port in node_pod(rendered(value_sets()["cert-manager"]))["spec"]["containers"][0]["ports"]}
    for given, policy in (({"ipFamilies": ["IPv6"]}, None), ({"ipFamilies": ["IPv6", "IPv4"]}, "RequireDualStack"), ({"ipFamilyPolicy": "PreferDualStack"}, "PreferDualStack")):
        objects = rendered(json.dumps(values | given))
        addresses = {address for key, address in config_of(objects).items() if key.endswith("_listen")}
        assert addresses == {f"[::]:{port}" for port in ports}, f"{given}: the nodes listen on {addresses}"
        for name in ("magpie", "magpie-http", "magpie-external"):
            spec = objects["Service", name]["spec"]
            assert (spec.get("ipFamilies"), spec.get("ipFamilyPolicy")) == (given.get("ipFamilies"), policy), f"{given}: {name} is {spec}"


def configure(kubelet, values):
    """The Job of `apply` adds the key of the backups and a history rule."""
    kubelet.secrets["magpie-backup"] = {"api-key": f"magpie_{'a' * 32}"}
    kubelet.secrets["services"] = {"PERIOD": "1d"}
    file = '[history."kept/#"]\nfor = { env = "PERIOD" }\n[api_keys.backup]\nkey = { env = "API_KEYS_BACKUP_KEY" }\nscope = "backup"'
    values = values | {"apply": {"file": file, "secretName": "services", "prune": True}}
    objects = rendered(json.dumps(values))
    assert node_pod(objects) == node_pod(kubelet.objects), "apply.file restarts the nodes"
    assert ("Job", "magpie-apply") not in restoring(values), "the Job waits for nodes that are stopped"
    hook = objects["Job", "magpie-apply"]
    validate(hook)
    kubelet.apply(objects)
    for expected in ("2 changes are applied", "nothing was changed"):
        log = kubelet.run(hook["spec"]["template"])
        assert expected in log, log


@pytest.mark.long
def test_the_restore_runbook_works_in_restricted_pods_with_ipv6_and_dual_stack(magpie):
    """A cluster without IPv4 is backed up and restored. A survivor of it is then restored into a dual-stack one."""
    with Kubelet(magpie, "IPv6") as kubelet, Kubelet(magpie, "IPv4", "IPv6") as dual:
        identity = output(["age-keygen"], 30)
        kubelet.secrets["backup-key"] = {"identity": identity}
        key = {"secretName": "backup-key"}
        values = {"ipFamilies": ["IPv6"], "settings": {"allow_anonymous": True, "partitions": 2}, "backup": {"encryptTo": re.findall(r"age1\w+", identity), "perPartition": True}}
        kubelet.apply(rendered(json.dumps(values)))
        kubelet.start()
        # The preStop hook and `kubectl exec` find the node by its configuration.
        kubelet.execute("health", "--live")
        configure(kubelet, values)
        for topic in ("full", "incremental", "lost"):
            kubelet.client("pub", "-h", kubelet.address(1), "-q", "1", "-r", "-t", f"kept/{topic}", "-m", topic)
            if topic != "lost":
                kubelet.run(backup_pod(kubelet.objects))
            if topic == "full":
                # Files are named after the second.
                time.sleep(1)
        kubelet.stop()
        before = contents(kubelet, "data-magpie-0", "magpie-backups")

        with fails("not empty"):
            restore(kubelet, values, identity=key)
        values["storage"] = {"claimPrefix": "data2"}
        with fails("--identity"):
            restore(kubelet, values)
        kubelet.apply(rendered(json.dumps(values)))
        with fails("did not finish"):
            kubelet.start(1)
        kubelet.stop()
        values["clusterId"] = restore(kubelet, values, identity=key, stateOnly=True, extraArgs=["--partitions", 4])
        assert contents(kubelet, "data-magpie-0", "magpie-backups") == before, "the restore has changed the old claims"
        kubelet.apply(rendered(json.dumps(values)))
        kubelet.start()
        check_retained(kubelet, kubelet.address(2), ["full", "incremental"])
        assert len(json.loads(kubelet.execute("ctl", "--json", "status"))["groups"]) == 5, "extraArgs have no effect"
        with fails("still being restored"):
            kubelet.execute("ctl", "history", "show", "kept/full")
        kubelet.run(restore_pod(rendered(json.dumps(values | {"restore": {"history": True, "identity": key}}))))
        assert "full" in kubelet.execute("ctl", "history", "show", "kept/full"), "the history is not restored"
        kubelet.run(backup_pod(kubelet.objects))
        kubelet.stop()

        dual.claim("").mkdir()
        survivors = [kubelet.claim(name).rename(dual.claim(name)).name for name in ("data-magpie-1", "data-magpie-2")]
        values = {"ipFamilyPolicy": "PreferDualStack", "settings": values["settings"], "storage": values["storage"]}
        values["clusterId"] = restore(dual, values, fromClaims=survivors, useBackup=False)
        dual.apply(rendered(json.dumps(values)))
        dual.start(1)
        for family in dual.families:
            check_retained(dual, dual.address(0, family), ["full", "incremental", "lost"])


def restore(kubelet, values, **more):
    """Runs the Job, and returns the new cluster id."""
    kubelet.apply(restoring(values, **more))
    return re.search(r"--cluster-id (\w+)$", kubelet.run(restore_pod(kubelet.objects)), re.MULTILINE)[1]


def check_retained(kubelet, address, expected):
    """The node with this address delivers these retained messages, and the cluster has no others."""
    payloads = kubelet.client("sub", "-h", address, "-q", "1", "-t", "kept/#", "-C", str(len(expected)), "-W", "40").split()
    listed = re.findall(r'"kept/(\w+)"', kubelet.execute("ctl", "--json", "retained", "list"))
    assert sorted(payloads) == sorted(listed) == expected, f"{address} delivers {payloads} and lists {listed}, instead of {expected}"


def contents(kubelet, *claims):
    return {file: hashlib.sha256(file.read_bytes()).digest() for claim in claims for file in kubelet.claim(claim).rglob("*") if file.is_file()}


@contextlib.contextmanager
def fails(expected):
    with pytest.raises(Failure) as raised:
        yield
    assert expected in str(raised.value).rpartition("magpie: ")[2], f"it fails for another reason: {raised.value}"
