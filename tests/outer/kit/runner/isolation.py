"""Gives the suites with the marker `browser` a network namespace, where the system permits that.

Chromium aborts its requests, also those to loopback, whenever a network interface changes, as when another suite starts a container.
"""

import ctypes
import os
import sys
from collections.abc import Generator

import pytest

from kit.programs import run

CLONE_NEWNET = 0x40000000
# With only loopback, pages see themselves as offline. An IPv6 address would appear late, which is a change.
INTERFACES = """
    ip link add eth0 type veth peer name eth1
    ip address add 10.0.0.1/32 dev eth0
    for device in lo eth0 eth1; do ip link set $device addrgenmode none up; done
"""
HOST_NAMESPACE = pytest.StashKey[int]()
libc = ctypes.CDLL(None)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, object, object]:
    """Moves the main thread, and so the threads and processes that the fixtures and tests start."""
    stash = item.config.stash
    if item.get_closest_marker("browser") and HOST_NAMESPACE not in stash and sys.platform == "linux":
        host = os.open("/proc/self/ns/net", os.O_RDONLY)
        if libc.unshare(CLONE_NEWNET) == 0:
            stash[HOST_NAMESPACE] = host
            run(["sh", "-ec", INTERFACES])
        else:
            os.close(host)
    result = yield
    if HOST_NAMESPACE in stash and not (nextitem and nextitem.get_closest_marker("browser")):
        assert libc.setns(stash[HOST_NAMESPACE], CLONE_NEWNET) == 0
        os.close(stash[HOST_NAMESPACE])
        del stash[HOST_NAMESPACE]
    return result
