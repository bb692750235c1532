"""A crash between any two steps of the QoS 1 and 2 flows: a sample of the fail points, or all with --long."""

import pytest


@pytest.mark.debug
@pytest.mark.timeout(2700)
def test_failpoints(script, long):
    script("failpoints", *(["--all"] if long else []))
