"""The node that the tests of formats and receivers share."""

import contextlib

import pytest

from kit.cluster import Cluster
from storage.sinks.operator_commands import Site


@pytest.fixture(scope="module")
def site(magpie):
    with Cluster(magpie, count=1) as cluster, contextlib.closing(Site(cluster)) as site:
        yield site
