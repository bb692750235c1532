"""Persistent sessions under crashes, network partitions and power loss. It needs root, `ip`, `nft` and loop devices."""

import pytest


@pytest.mark.default
@pytest.mark.interfaces
@pytest.mark.timeout(2400)
def test_durable(script, long):
    script("durable", *(["--all"] if long else []))
