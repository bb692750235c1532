import shutil

import pytest

from administration.guards.files import etc, write_settings
from kit.cluster import Cluster


@pytest.fixture(scope="module")
def cluster(magpie):
    cluster = Cluster(magpie, flags=("--partitions", "4"))
    for node in cluster.nodes:
        etc(node).mkdir()
        shutil.copy(cluster.home / "secret", etc(node) / "cluster-secret")
        write_settings(node)
        at = node.arguments.index("--cluster-secret-file")
        node.arguments[at : at + 2] = ["--config", str(etc(node) / "magpie.toml")]
    with cluster:
        yield cluster
