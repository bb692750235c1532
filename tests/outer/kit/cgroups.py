"""Memory limits for nodes, in cgroups of version 1 or 2. A test is skipped where none can be created."""

import contextlib
import os
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from kit.cluster import Cluster
from report import check, wait_until

MOUNT = Path("/sys/fs/cgroup")
SAMPLE_EVERY_S = 0.05


@dataclass
class Cgroup:
    directory: Path
    is_version_1: bool
    limit_bytes: int
    # The highest sample of `used_bytes`.
    peak_bytes: int = 0

    def set_limit(self, limit_bytes: int) -> None:
        """A node reads its limit only when it starts."""
        (self.directory / ("memory.limit_in_bytes" if self.is_version_1 else "memory.max")).write_text(str(limit_bytes))
        self.limit_bytes = limit_bytes

    def command(self, arguments: list[str]) -> list[str]:
        """Returns a command that enters the cgroup, and then becomes the given one."""
        return ["sh", "-c", 'echo $$ >"$0" && exec "$@"', str(self.directory / "cgroup.procs"), *arguments]

    def used_bytes(self) -> int:
        """Returns the memory that the kernel cannot reclaim, with that of sockets."""
        stat = self._fields("memory.stat")
        if not self.is_version_1:
            return sum(stat.get(it, 0) for it in ("anon", "shmem", "sock", "slab_unreclaimable", "kernel_stack", "pagetables"))
        files = (self.directory / f"memory.{it}.usage_in_bytes" for it in ("kmem", "kmem.tcp"))
        return stat["total_rss"] + sum(int(it.read_text()) for it in files if it.exists())

    def kills(self) -> int:
        """Returns how many processes were killed for lack of memory."""
        return self._fields("memory.oom_control" if self.is_version_1 else "memory.events")["oom_kill"]

    def _fields(self, name: str) -> dict[str, int]:
        return {key: int(value) for key, value in map(str.split, (self.directory / name).read_text().splitlines())}


@contextlib.contextmanager
def cgroup(name: str, limit_bytes: int) -> Iterator[Cgroup]:
    """Creates a cgroup without swap. Its processes must have ended when the block ends."""
    parent, is_version_1 = _parent()
    group = Cgroup(parent / f"magpie-{os.getpid()}-{name}", is_version_1, limit_bytes)
    try:
        group.directory.mkdir()
    except OSError as error:
        pytest.skip(f"it needs permission to create cgroups: {error}")
    try:
        group.set_limit(limit_bytes)
        # Version 1 counts socket buffers only once they have a limit of their own.
        optional = {"memory.swappiness": 0, "memory.kmem.tcp.limit_in_bytes": 1 << 40} if is_version_1 else {"memory.swap.max": 0}
        for file, value in optional.items():
            with contextlib.suppress(OSError):
                (group.directory / file).write_text(str(value))
        yield group
    finally:
        wait_until(f"the processes of {name} end", 30, lambda: not (group.directory / "cgroup.procs").read_text())
        group.directory.rmdir()


@contextlib.contextmanager
def limited(cluster: Cluster, limit_bytes: int) -> Iterator[list[Cgroup]]:
    """Runs the cluster with one cgroup for each node. Fails if a node was killed for lack of memory, or was seen above its limit."""
    with contextlib.ExitStack() as stack:
        stack.enter_context(cluster.keeping_home())
        groups = [stack.enter_context(cgroup(node.name, limit_bytes)) for node in cluster.nodes]
        for node, group in zip(cluster.nodes, groups):
            node.arguments = group.command(node.arguments)
        stop = threading.Event()
        sampler = threading.Thread(target=_sample, args=(groups, stop), daemon=True)
        sampler.start()
        try:
            with cluster:
                yield groups
        finally:
            stop.set()
            sampler.join()
            # A kill explains any other failure, so this one replaces it.
            check_within_limits(groups)


def check_within_limits(groups: list[Cgroup]) -> None:
    for group in groups:
        check(not group.kills(), f"{group.directory.name} was killed for lack of memory")
        # Version 1 does not kill for socket buffers, but version 2 would have.
        check(group.peak_bytes <= group.limit_bytes, f"{group.directory.name} has used {group.peak_bytes >> 20} MiB")


def _sample(groups: list[Cgroup], stop: threading.Event) -> None:
    while not stop.wait(SAMPLE_EVERY_S):
        for group in groups:
            group.peak_bytes = max(group.peak_bytes, group.used_bytes())


def _parent() -> tuple[Path, bool]:
    """Returns the directory for new cgroups, and whether it is of version 1."""
    memberships = Path("/proc/self/cgroup")
    lines = [line.split(":", 2) for line in memberships.read_text().splitlines()] if memberships.exists() else []
    for _, controllers, path in lines:
        if "memory" in controllers.split(","):
            # In a container, the mount may be the cgroup itself.
            own = MOUNT / "memory" / path.lstrip("/")
            return (own if own.exists() else MOUNT / "memory"), True
    for _, controllers, path in lines:
        own = MOUNT / path.lstrip("/")
        # In version 2, a cgroup with processes cannot pass a controller on, so the new ones go beside it.
        for directory in () if controllers else (own, *own.parents):
            control = directory / "cgroup.subtree_control"
            if control.exists() and "memory" in control.read_text().split():
                return directory, False
    pytest.skip("it needs cgroups with the memory controller")
