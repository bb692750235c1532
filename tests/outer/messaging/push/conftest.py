import contextlib

import pytest

from kit.cluster import STEADY, Cluster
from messaging.push.site import Site


@pytest.fixture(scope="module")
def site(request, magpie, long):
    """Each file has its own cluster, with the file's `SETTINGS`."""
    with Cluster(magpie, 3, {} if long else STEADY, request.module.SETTINGS) as cluster, contextlib.closing(Site(cluster)) as site:
        yield site
