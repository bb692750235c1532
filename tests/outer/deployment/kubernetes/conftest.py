"""One Kubernetes for the whole suite."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from deployment.kubernetes.namespace import IMAGE, Kubernetes, Namespace
from deployment.manifests import TOOLS, custom_definitions
from kit.programs import from_conda, running

# The guide scales to five nodes, and each needs a host of its own.
HOSTS = 5
CONTROLLERS = {"cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "blkio", "pids", "name=systemd"}


@pytest.fixture(scope="package")
def kubernetes(magpie: Path) -> Iterator[Kubernetes]:
    memberships = Path("/proc/self/cgroup")
    if os.geteuid() or not memberships.exists() or CONTROLLERS - {line.split(":")[1] for line in memberships.read_text().splitlines()}:
        pytest.skip("it needs root, and cgroups v1 with a hierarchy for each controller")
    programs = from_conda("kubernetes-hosts", "kubernetes-server=1.34", "kubernetes-node=1.34", "etcd", "coredns")
    path = f"{TOOLS}:{os.environ['PATH']}:{programs / 'bin'}"
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as directory:
        kubernetes = Kubernetes(Path(directory), path)
        command = [Path(__file__).with_name("start"), directory, magpie, IMAGE, HOSTS]
        with running(command, kubernetes.home / "start.log", env={"PATH": path}) as program:
            try:
                program.await_output("ready\n", 600)
                with Namespace(kubernetes) as namespace:
                    namespace.create(custom_definitions())
                yield kubernetes
            finally:
                # SIGKILL would leave the cgroups behind.
                program.process.terminate()
                program.process.wait(300)


@pytest.fixture
def namespace(kubernetes: Kubernetes) -> Iterator[Namespace]:
    with Namespace(kubernetes) as namespace:
        yield namespace
