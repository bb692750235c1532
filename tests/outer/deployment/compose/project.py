"""A Compose project in its own copy of the sources, beside whatever else the machine's Docker does."""

import contextlib
import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

from clients import Paho
from doors import Door
from kit import ROOT
from kit.api import Http
from kit.cluster import free_ports
from kit.programs import output, output_or_none, run
from report import Failure, check, wait_until

NODES = ("node1", "node2", "node3")
IMAGE = "magpiemq:outer-compose"
# For up to five debug builds beside another suite.
TIMING = {"MAGPIE_CLUSTER__HEARTBEAT": "800ms", "MAGPIE_CLUSTER__DOWN_AFTER": "30s", "MAGPIE_PARTITIONS": "3"}


class Compose:
    def __init__(self, name, command):
        self.project = f"magpie-outer-{os.getpid()}-{name}"
        self.command = command.split()
        self.home = Path(tempfile.mkdtemp(prefix="magpie-outer-"))
        self.directory = self.home / "deploy" / "compose"
        self.settings = {}
        self.mqtt = free_ports(4)
        self.http = self.mqtt + 1
        self.ws = Door(self.mqtt + 2, "ws")
        self.page = self.mqtt + 3
        ports = {"MQTT_PORT": self.mqtt, "HTTP_PORT": self.http, "WS_PORT": int(self.ws), "PAGE_PORT": self.page}
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAGPIE_", "COMPOSE_"))}
        self.environment |= {name: str(port) for name, port in ports.items()}
        self.environment |= {"COMPOSE_PROJECT_NAME": self.project, "DOCKER_CONFIG": str(self.home / "docker")}

    def __enter__(self):
        self.check_out(".")
        if self.command == ["docker", "compose"]:
            plugins = self.home / "docker" / "cli-plugins"
            plugins.mkdir(parents=True)
            (plugins / "docker-compose").symlink_to(Path(sys.executable).with_name("docker-compose-v2"))
        return self

    def __exit__(self, *_):
        # Docker can miscount a network's endpoints when containers join or leave it at once. It then refuses to remove the empty network,
        # which is no fault of ours and hinders no later run.
        for container in self.owned("container"):
            output(["docker", "container", "rm", "--force", "--volumes", container], 120)
        for network in self.owned("network"):
            if output_or_none(["docker", "network", "rm", network]) is None:
                attached = output(["docker", "container", "ls", "--all", "--quiet", f"--filter=network={network}"], 60).split()
                check(not attached, f"containers remain on the network {network}: {attached}")
                print(f"Docker did not remove the empty network {network}")
        if volumes := self.owned("volume"):
            output(["docker", "volume", "rm", *volumes], 120)
        shutil.rmtree(self.home)

    def check_out(self, path):
        """Copies the files that a clone would have, with the modes that the umask 027 gives them."""
        for name in output(["git", "ls-files", "--cached", "--others", "--exclude-standard", path], 60, cwd=ROOT).splitlines():
            if (ROOT / name).exists():
                (self.home / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.home / name)
                (self.home / name).chmod((ROOT / name).stat().st_mode & 0o750)
                (self.home / name).parent.chmod(0o750)

    def set(self, **settings):
        self.settings |= settings
        with (self.directory / ".env").open("a") as file:
            file.writelines(f"{name}={value}\n" for name, value in settings.items())

    def run(self, *arguments, seconds=180):
        """The output of a Compose command that must succeed."""
        return output([*self.command, *arguments], seconds, cwd=self.directory, env=self.environment)

    def shell(self, script, seconds=600, directory=None):
        return output(["bash", "-ec", script], seconds, cwd=directory or self.directory, env=self.environment)

    def refuses(self, script, *reasons):
        ran = run(["bash", "-ec", f"exec 2>&1; {script}"], 300, code=None, cwd=self.directory, env=self.environment)
        check(ran.returncode != 0 and all(reason in ran.stdout for reason in reasons), f"{script} ended with {ran.returncode}:\n{ran.stdout}")

    def owned(self, kind, *labels):
        """The project's containers, networks or volumes."""
        filters = [f"--filter=label=com.docker.compose.{label}" for label in (f"project={self.project}", *labels)]
        return output(["docker", kind, "ls", "--quiet", *["--all"] * (kind == "container"), *filters], 60).split()

    def container(self, service):
        (container,) = self.owned("container", f"service={service}")
        return container

    def inside(self, service, *command):
        return output(["docker", "exec", self.container(service), *command], 120)

    def ctl(self, *arguments, node="node1"):
        return json.loads(self.inside(node, "magpie", "ctl", "--json", *arguments))

    def logs(self):
        script = 'for id; do docker inspect --format "{{.Name}}" $id; docker logs --tail 25 $id 2>&1; done'
        return output(["sh", "-c", script, "sh", *self.owned("container")], 120)

    @contextlib.contextmanager
    def logged(self, session):
        """Prints the logs of the containers if a test has failed within the block."""
        failed = session.testsfailed
        yield
        if session.testsfailed > failed:
            print(self.logs())

    def inspect(self, service):
        return json.loads(output(["docker", "inspect", self.container(service)], 30))[0]

    def address(self, service):
        network = self.inspect(service)["NetworkSettings"]["Networks"][f"{self.project}_default"]
        return network["IPAddress"], network["Gateway"]

    def clients(self):
        """The clients of all nodes."""
        listed = self.ctl("clients", "--all-nodes")
        return listed["clients"] if isinstance(listed, dict) else listed

    def wait_ready(self):
        """Waits until each node is ready, and the image's own health check finds it alive."""
        def is_ready(node):
            state = self.inspect(node)
            return state["State"].get("Health", {}).get("Status") == "healthy" and output_or_none(["docker", "exec", state["Id"], "magpie", "health"])

        return wait_until("all nodes ready", 120, lambda: all(map(is_ready, NODES)), every=1)

    def readiness(self):
        """The response of a node behind the load balancer."""
        return Http("127.0.0.1", self.http, seconds=3).request("GET", "/readyz")

    def wait_balanced(self):
        wait_until("the load balancer has a ready node", 30, lambda: self.readiness().status == 200)


def refused(door, user=None):
    try:
        Paho(door, 5, "stranger", user=user).close()
    except (Failure, OSError):
        return
    raise Failure(f"{user or 'a client without credentials'} was accepted on port {int(door)}")
