"""The backup schedules of the chart, the Debian package and Compose. test_rendering.py checks that the plain manifests equal the chart."""

import hashlib
import os
import re
import shlex
import tempfile
import time

import pytest
import yaml

from deployment.helm.chart import rendered, value_sets
from deployment.helm.mocks import mocking
from deployment.manifests import backup_pod
from kit import ROOT
from kit.cluster import Cluster
from kit.programs import output, run

pytestmark = pytest.mark.default

DEBIAN = ROOT / "deploy" / "debian"
HOURLY = ["--incremental", "--full-every", "7d", "--keep", "2"]


def test_the_chart_the_debian_timer_and_compose_have_the_same_schedule():
    for installation, arguments in commands().items():
        assert arguments[1:] == HOURLY, f"{installation} runs ctl backup {arguments}"
    assert rendered()["CronJob", "magpie-backup"]["spec"]["schedule"] == "0 * * * *", "the CronJob does not run every hour"
    assert assignments(DEBIAN / "magpie-backup-hourly.timer")["OnCalendar"] == "hourly", "the timer does not run every hour"
    (variable,) = backup_pod(rendered())["spec"]["containers"][0]["env"]
    assert variable["valueFrom"]["secretKeyRef"]["name"] == "magpie-backup", "the CronJob holds the API token"
    assert compose_service()["environment"]["MAGPIE_API_TOKEN"] == "key", "the Compose service holds the API token"


def commands():
    """The arguments after `ctl backup`, the destination first, for each kind of installation with its defaults."""
    variables = assignments(DEBIAN / "backup-hourly.env")
    unit = re.sub(r"\$\{?(\w+)\}?", lambda match: variables.get(match[1], ""), assignments(DEBIAN / "magpie-backup-hourly.service")["ExecStart"])
    found = {"Helm": backup_pod(rendered())["spec"]["containers"][0]["args"], "Debian": shlex.split(unit), "Compose": compose_service()["command"]}
    return {installation: words[words.index("backup") + 1:] for installation, words in found.items()}


def assignments(file):
    return dict(re.findall(r"(?m)^(\w+)=(.*)$", file.read_text()))


def compose_service(dot_env=""):
    """The service of backup.yml, as Compose resolves it with these lines in .env."""
    with tempfile.NamedTemporaryFile("w", prefix="magpie-outer-") as file:
        file.write(f"MAGPIE_CLUSTER_SECRET=secret\nMAGPIE_API_TOKEN=token\nBACKUP_API_KEY=key\n{dot_env}")
        file.flush()
        command = ["docker-compose", "--env-file", file.name, "--file", "docker-compose.yml", "--file", "backup.yml", "config"]
        service = yaml.safe_load(output(command, 60, cwd=ROOT / "deploy" / "compose", env={"PATH": os.environ["PATH"]}))["services"]["backup"]
    return service | {"command": shlex.split(service["command"]) if isinstance(service["command"], str) else service["command"]}


def test_existing_installations_keep_their_daily_backups():
    """Upgrading the package leaves the daily backups as they are."""
    assert assignments(DEBIAN / "magpie-backup.timer")["OnCalendar"] == "03:00", "the daily timer has another schedule"
    assert assignments(DEBIAN / "magpie-backup.service")["ExecStart"].endswith("/var/backups/magpie --keep ${BACKUPS_KEPT} $BACKUP_OPTIONS"), \
        "the daily service has another command"
    assert hashlib.sha256((DEBIAN / "backup.env").read_bytes()).hexdigest().startswith("bc7b01488d4d3e27"), \
        "backup.env has changed: dpkg would replace it, or stop the upgrade to ask about an edited copy"


def test_backups_go_to_a_claim_or_to_s3():
    def job(name):
        objects = rendered(value_sets()[name])
        pod = backup_pod(objects)["spec"]
        (container,) = pod["containers"]
        assert not any(kind == "PersistentVolumeClaim" for kind, _ in objects), f"{name}: the chart makes a claim that nothing uses"
        return pod, container, container["args"][4:], {variable["name"]: variable.get("value") for variable in container["env"]}

    pod, _, arguments, variables = job("cert-manager")
    first, second = yaml.safe_load(value_sets()["cert-manager"])["backup"]["encryptTo"]
    assert arguments == ["s3://backups/magpie", *HOURLY, "--encrypt-to", first, "--encrypt-to", second], f"the arguments are {arguments}"
    assert pod["serviceAccountName"] == "magpie-backup" and variables["AWS_REGION"] == "eu-west-1" and "volumes" not in pod, f"the pod is {pod}"
    pod, container, arguments, variables = job("existing-secrets")
    assert arguments == ["s3://backups", *HOURLY, "--no-history"] and container["envFrom"] == [{"secretRef": {"name": "s3"}}], f"the pod is {pod}"
    assert (variables["AWS_ENDPOINT_URL"], variables["AWS_ALLOW_HTTP"]) == ("http://storage:8333", "true"), f"the variables are {variables}"
    pod, _, arguments, _ = job("trial")
    assert arguments == ["/backups", "--keep", "7"] and pod["volumes"][0]["persistentVolumeClaim"]["claimName"] == "archive", f"the pod is {pod}"

    service = compose_service(f"BACKUP_DESTINATION=s3://backups/magpie\nBACKUP_OPTIONS=--encrypt-to {first}\nAWS_REGION=eu-west-1\n")
    assert service["command"][4:] == ["s3://backups/magpie", *HOURLY, "--encrypt-to", first], f"Compose runs {service['command']}"
    variables = {name: value for name, value in service["environment"].items() if value is not None}
    assert variables == {"MAGPIE_API_TOKEN": "key", "AWS_REGION": "eu-west-1"}, f"Compose sets {variables}"


def test_the_compose_service_retries_and_then_waits_for_the_full_hour(tmp_path):
    """With stand-ins for its commands: the first backup fails, and the second ends 100 s after a full hour."""
    service = compose_service()
    sleep = 'echo "sleep $1"; if test -e slept; then kill $PPID; fi; touch slept'
    environment = mocking(tmp_path, magpie='echo "$*"; test -e failed || { touch failed; exit 1; }', date="echo 7300", sleep=sleep)
    command = [word.replace("$$", "$") for word in service["entrypoint"]] + service["command"]
    ran = run(command, 30, code=None, cwd=tmp_path, env=environment)
    backup = " ".join(service["command"])
    assert ran.stdout.splitlines() == [backup, "sleep 300", backup, "sleep 3500"], f"the loop ran:\n{ran.stdout}{ran.stderr}"


def test_the_scheduled_commands_form_a_chain_with_a_key_of_the_scope_backup(magpie):
    """Three runs leave three backups, so they are one chain: --keep 2 would remove the first of three full ones."""
    with Cluster(magpie, 1) as cluster:
        [node] = cluster.nodes
        key = node.ctl("api-key", "add", "backup", "--scope", "backup", seconds=30).stdout.strip()
        directory = cluster.home / "backups"
        directory.mkdir()
        for arguments in commands().values():
            node.ctl("backup", directory, *arguments[1:], seconds=60, env={}, variables={"MAGPIE_API_TOKEN": key})
            # Files are named after the second.
            time.sleep(1)
        assert len(list(directory.glob("*.json"))) == 3, f"the directory holds {sorted(os.listdir(directory))}"
        run([magpie, "inspect", directory], 60)
