from collections.abc import Iterator
from pathlib import Path

import pytest

from kit import logins
from kit.cluster import CALM, Cluster, Node


@pytest.fixture
def cluster(magpie: Path) -> Cluster:
    """One node that accepts tokens, and has not started yet."""
    cluster = Cluster(magpie, 1, CALM, {"partitions": 1})
    (cluster.home / "jwt").write_text(logins.SECRET)
    return cluster.configure({"auth.jwt_secret_file": cluster.home / "jwt", "audit_log": cluster.home / "audit.log"})


@pytest.fixture
def node(cluster: Cluster) -> Iterator[Node]:
    with cluster:
        yield cluster.nodes[0]
