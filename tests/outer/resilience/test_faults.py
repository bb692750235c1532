"""Nodes are killed, frozen and restarted under load, and refuse requests without a quorum."""

import pytest


@pytest.mark.release
@pytest.mark.timeout(600)
def test_faults(script):
    script("faults")
