"""Containers that stand in for Debian machines with systemd, and the package for them."""

import os
import tempfile
from pathlib import Path

from kit import ROOT
from kit.programs import output, run
from report import wait_until

# Debian's images leave manual pages out, and start no services.
MACHINE = """
FROM debian:bookworm-slim
RUN rm -f /etc/dpkg/dpkg.cfg.d/docker /usr/sbin/policy-rc.d \\
    && apt-get update && apt-get install --yes --no-install-recommends systemd systemd-sysv procps && rm -rf /var/lib/apt/lists/*
STOPSIGNAL SIGRTMIN+3
CMD ["/sbin/init"]
"""
# What systemd needs in a container.
POWERS = ["--cap-add", "SYS_ADMIN", "--security-opt", "seccomp=unconfined", "--security-opt", "apparmor=unconfined",
          "--cgroupns", "host", "--volume", "/sys/fs/cgroup:/sys/fs/cgroup", "--tmpfs", "/run", "--tmpfs", "/run/lock", "--tmpfs", "/tmp:exec"]


def build_image(name, more_lines=""):
    """Returns the tag of an image whose Dockerfile ends with these lines."""
    tag = f"magpie-outer-{name}"
    with tempfile.TemporaryDirectory(prefix="magpie-outer-") as context:
        (Path(context) / "Dockerfile").write_text(MACHINE + more_lines)
        output(["docker", "build", "--tag", tag, context], 600)
    return tag


def build_package(magpie, directory, **variables):
    """Returns the name of the package's file. It is packed in a hurry."""
    hurry = {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}
    return Path(output([ROOT / "deploy/debian/build", magpie, directory], 120, variables=hurry | variables).strip()).name


class Machine:
    """A container that has booted, and sees one directory of this machine as /shared."""

    def __init__(self, image, name, directory, *options):
        self.id = output(["docker", "run", "--detach", "--rm", "--name", f"magpie-outer-{name}-{os.getpid()}", *POWERS, "--env", "container=docker",
                          "--volume", f"{directory}:/shared:ro", *options, image], 60).strip()

    def __enter__(self):
        try:
            self.address = output(["docker", "inspect", "--format", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", self.id], 30).strip()
            wait_until("the machine has booted", 30, lambda: self.succeeds("systemctl is-active --quiet multi-user.target"))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        output(["docker", "rm", "--force", self.id], 60)

    def run(self, command, user="root", seconds=120, **options):
        """Returns the standard output of a shell command. The `options` are those of `kit.programs.run`."""
        return output(["docker", "exec", "--interactive", "--user", user, self.id, "bash", "-c", command], seconds, **options)

    def succeeds(self, command):
        return run(["docker", "exec", self.id, "bash", "-c", command], code=None).returncode == 0

    def service(self, name):
        """A property of the service."""
        return self.run(f"systemctl show --value --property {name} magpie").strip()
