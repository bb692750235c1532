"""The backup schedules of the chart, the plain manifests, the Debian package and Compose."""

import hashlib
import os
import re
import shlex
import subprocess
import tempfile
import time
from pathlib import Path

import yaml
from chart import ROOT, backup_pod, kustomized, rendered, value_sets

from kit.programs import output
from nodes import Cluster
from report import check

DEBIAN = ROOT / "deploy" / "debian"
HOURLY = ["--incremental", "--full-every", "7d", "--keep", "2"]


def same_everywhere(_magpie):
    for installation, arguments in commands().items():
        check(arguments[1:] == HOURLY, f"{installation} runs ctl backup {arguments}")
    check(rendered()["CronJob", "magpie-backup"]["spec"]["schedule"] == "0 * * * *", "the CronJob does not run every hour")
    check(assignments(DEBIAN / "magpie-backup-hourly.timer")["OnCalendar"] == "hourly", "the timer does not run every hour")
    (variable,) = backup_pod(rendered())["spec"]["containers"][0]["env"]
    check(variable["valueFrom"]["secretKeyRef"]["name"] == "magpie-backup", "the CronJob holds the API token")
    check(compose_service()["environment"]["MAGPIE_API_TOKEN"] == "key", "the Compose service holds the API token")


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


def existing_installations(_magpie):
    """Applying the manifests again, or upgrading the package, leaves the daily backups as they are."""
    objects = kustomized()
    (container,) = backup_pod(objects)["spec"]["containers"]
    check(objects["CronJob", "magpie-backup"]["spec"]["schedule"] == "0 3 * * *" and container["args"][-3:] == ["/backups", "--keep", "7"],
          "the plain manifests have another schedule")
    check(container["env"][0]["valueFrom"]["secretKeyRef"] == {"name": "magpie", "key": "api-token"}, "the plain manifests need a new Secret")
    check(assignments(DEBIAN / "magpie-backup.timer")["OnCalendar"] == "03:00", "the daily timer has another schedule")
    check(assignments(DEBIAN / "magpie-backup.service")["ExecStart"].endswith("/var/backups/magpie --keep ${BACKUPS_KEPT} $BACKUP_OPTIONS"),
          "the daily service has another command")
    check(hashlib.sha256((DEBIAN / "backup.env").read_bytes()).hexdigest().startswith("bc7b01488d4d3e27"),
          "backup.env has changed: dpkg would replace it, or stop the upgrade to ask about an edited copy")


def destinations(_magpie):
    def job(name):
        objects = rendered(value_sets()[name])
        pod = backup_pod(objects)["spec"]
        (container,) = pod["containers"]
        check(not any(kind == "PersistentVolumeClaim" for kind, _ in objects), f"{name}: the chart makes a claim that nothing uses")
        return pod, container, container["args"][4:], {variable["name"]: variable.get("value") for variable in container["env"]}

    pod, _, arguments, variables = job("cert-manager")
    first, second = yaml.safe_load(value_sets()["cert-manager"])["backup"]["encryptTo"]
    check(arguments == ["s3://backups/magpie", *HOURLY, "--encrypt-to", first, "--encrypt-to", second], f"the arguments are {arguments}")
    check(pod["serviceAccountName"] == "magpie-backup" and variables["AWS_REGION"] == "eu-west-1" and "volumes" not in pod, f"the pod is {pod}")
    pod, container, arguments, variables = job("existing-secrets")
    check(arguments == ["s3://backups", *HOURLY, "--no-history"] and container["envFrom"] == [{"secretRef": {"name": "s3"}}], f"the pod is {pod}")
    check((variables["AWS_ENDPOINT_URL"], variables["AWS_ALLOW_HTTP"]) == ("http://storage:8333", "true"), f"the variables are {variables}")
    pod, _, arguments, _ = job("trial")
    check(arguments == ["/backups", "--keep", "7"] and pod["volumes"][0]["persistentVolumeClaim"]["claimName"] == "archive", f"the pod is {pod}")

    service = compose_service(f"BACKUP_DESTINATION=s3://backups/magpie\nBACKUP_OPTIONS=--encrypt-to {first}\nAWS_REGION=eu-west-1\n")
    check(service["command"][4:] == ["s3://backups/magpie", *HOURLY, "--encrypt-to", first], f"Compose runs {service['command']}")
    variables = {name: value for name, value in service["environment"].items() if value is not None}
    check(variables == {"MAGPIE_API_TOKEN": "key", "AWS_REGION": "eu-west-1"}, f"Compose sets {variables}")


def compose_loop(_magpie):
    """With stand-ins for its commands: the first backup fails, and the second ends 100 s after a full hour."""
    service = compose_service()
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        scripts = {"magpie": 'echo "$*"; test -e failed || { touch failed; exit 1; }', "date": "echo 7300",
                   "sleep": 'echo "sleep $1"; if test -e slept; then kill $PPID; fi; touch slept'}
        for name, script in scripts.items():
            (Path(directory) / name).write_text(f"#!/bin/sh\n{script}\n")
            (Path(directory) / name).chmod(0o755)
        command = [word.replace("$$", "$") for word in service["entrypoint"]] + service["command"]
        ran = subprocess.run(command, cwd=directory, env={"PATH": f"{directory}:{os.environ['PATH']}"}, capture_output=True, text=True, timeout=30, check=False)
    backup = " ".join(service["command"])
    check(ran.stdout.splitlines() == [backup, "sleep 300", backup, "sleep 3500"], f"the loop ran:\n{ran.stdout}{ran.stderr}")


def against_a_node(magpie):
    """Three runs leave three backups, so they are one chain: --keep 2 would remove the first of three full ones."""
    with Cluster(magpie, 1) as cluster:
        ctl = [str(magpie), "ctl", "--http", f"127.0.0.1:{cluster.nodes[0].http}"]
        key = output([*ctl, "--token-file", str(cluster.home / "token"), "api-key", "add", "backup", "--scope", "backup"], 30).strip()
        directory = cluster.home / "backups"
        directory.mkdir()
        for arguments in commands().values():
            output([*ctl, "backup", str(directory), *arguments[1:]], 60, env={"MAGPIE_API_TOKEN": key})
            # Files are named after the second.
            time.sleep(1)
        check(len(list(directory.glob("*.json"))) == 3, f"the directory holds {sorted(os.listdir(directory))}")
        output([str(magpie), "inspect", str(directory)], 60)


CASES = {
    "the chart, the Debian timer and Compose have the same schedule": same_everywhere,
    "existing installations keep their daily backups": existing_installations,
    "backups go to a claim or to S3": destinations,
    "the Compose service retries, and then waits for the full hour": compose_loop,
    "the scheduled commands form a chain with a key of the scope backup": against_a_node,
}
