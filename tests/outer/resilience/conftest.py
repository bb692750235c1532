"""The network namespace of the tests that add interfaces or need fixed ports."""

from collections.abc import Iterator

import pytest

from kit import programs
from kit.runner.isolation import CLONE_NEWNET, libc


@pytest.fixture
def own_network() -> Iterator[None]:
    """Moves the test, and the threads and processes that it starts, into a new network namespace that has only loopback."""
    with open("/proc/self/ns/net") as host:
        if libc.unshare(CLONE_NEWNET) != 0:
            pytest.skip("it needs root and network namespaces")
        try:
            programs.run(["ip", "link", "set", "lo", "up"])
            yield
        finally:
            assert libc.setns(host.fileno(), CLONE_NEWNET) == 0
