"""Starts the nodes that a benchmark measures, and points `magpie bench` at them."""

import contextlib
import io
from collections.abc import Iterator
from pathlib import Path

from kit.cluster import Cluster

# Leaders have moved to their preferred nodes by then, also with many partitions.
MESSENGER_SETTLE_S = 6


@contextlib.contextmanager
def started(cluster: Cluster) -> Iterator[Cluster]:
    """Prints nothing between the figures, and kills the nodes at the end, because a drain would take seconds."""
    with contextlib.ExitStack() as ends:
        with contextlib.redirect_stdout(io.StringIO()):
            ends.enter_context(cluster)
        for node in cluster.nodes:
            ends.callback(node.kill)
        yield cluster


def bench_command(generator: Path, cluster: Cluster, arguments: str) -> list[str]:
    hosts = ",".join(f"127.0.0.1:{node.mqtt}" for node in cluster.nodes)
    return [str(generator), "bench", *arguments.split(), "--hosts", hosts, "--json"]


def pids(cluster: Cluster) -> str:
    """With `--pid`, `magpie bench` also reports the CPU time and the memory of the nodes."""
    return ",".join(str(node.process.pid) for node in cluster.nodes)


def messenger_cluster(magpie: Path, nodes: int, partitions: int) -> Cluster:
    settings = {"partitions": partitions, "cluster.member_push_filters": "bench/chat/#", "cluster.memberships_max": 100_000_000}
    return Cluster(magpie, nodes, settings=settings).with_chats()


def messenger_command(generator: Path, cluster: Cluster, flags: str) -> list[str]:
    first, *others = cluster.nodes
    return [
        *bench_command(generator, cluster, f"messenger {flags} --pid {pids(cluster)}"),
        f"--token-file={cluster.home / 'token'}",
        f"--jwt-secret-file={cluster.home / 'jwt'}",
        f"--http=127.0.0.1:{first.http}",
        *(f"--other-http=127.0.0.1:{node.http}" for node in others),
    ]
