import pytest

from kit.cluster import CALM, Cluster


@pytest.fixture(scope="package")
def cluster(magpie):
    with Cluster(magpie, defaults=CALM) as cluster:
        yield cluster


@pytest.fixture
def ports(cluster):
    return [node.mqtt for node in cluster.nodes]
