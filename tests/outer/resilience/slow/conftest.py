"""Each test has its own cluster and network namespace, and may add a row to the table of latencies."""

import contextlib
import random
import shutil

import pytest

import disks
from kit.programs import output_or_none
from resilience.slow.cluster import BalancedCluster
from resilience.slow.load import OPERATIONS
from resilience.slow.trial import Result

COLUMNS = ("Fault", *OPERATIONS, "Slowest", "Failed", "Leaves", "Returns", "Alarm")
LEGEND = """
Latencies are medians in milliseconds for the clients of healthy nodes: before the fault, and from 15 s after its onset. Bold ones exceed twice
the usual latency plus 50 ms. "Slowest" and "Failed" also count from 15 s. The node leaves the load balancer, and the alarm is raised, at the
given times after the onset; it returns at the given time after the end of the fault.
"""


@pytest.fixture
def count():
    """The number of nodes, unless the test has a parameter of this name."""
    return 3


@pytest.fixture
def has_disks():
    """Whether each node has a file system that can be frozen, unless the test has a parameter of this name."""
    return False


@pytest.fixture
def cluster(magpie, seed, count, has_disks, own_network):
    if missing := [tool for tool in ("haproxy", "nft") if not shutil.which(tool)]:
        pytest.skip(f"it needs {', '.join(missing)}")
    if output_or_none(["unshare", "--net", "ip", "tuntap", "add", "mode", "tun"]) is None:
        pytest.skip("it needs TUN devices")
    if has_disks and (reason := disks.why_not()):
        pytest.skip(reason)
    random.seed(seed)
    with contextlib.ExitStack() as stack:
        yield BalancedCluster(magpie, count, has_disks, stack)


@pytest.fixture
def result(rows):
    result = Result()
    yield result
    if result.row:
        rows.append([result.row.get(column, "–") for column in COLUMNS])


@pytest.fixture(scope="package")
def rows():
    rows = []
    yield rows
    if rows:
        print(LEGEND)
        for cells in (COLUMNS, ["---", *["---:"] * (len(COLUMNS) - 1)], *rows):
            print(f"| {' | '.join(cells)} |")
