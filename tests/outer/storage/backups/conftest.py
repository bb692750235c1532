"""The S3 server, the keys and the clusters of the tests."""

import contextlib

import pytest

from kit.cluster import CALM, Cluster
from storage.backups.s3 import serving
from storage.backups.taking import new_key


@pytest.fixture(scope="package", autouse=True)
def s3():
    with serving() as server:
        yield server


@pytest.fixture
def key(tmp_path):
    return new_key(tmp_path / "key")


@pytest.fixture
def new_cluster(magpie, long):
    return lambda count, settings=(): Cluster(magpie, count, {} if long else CALM, {"partitions": 2, **dict(settings)})


@pytest.fixture
def restored(new_cluster):
    """`restored(*arguments)` runs a restored cluster, and yields its only node and the output of the restore."""
    @contextlib.contextmanager
    def run(*arguments):
        cluster = new_cluster(1)
        with cluster.restored(*arguments) as output:
            yield cluster.nodes[0], output

    return run
