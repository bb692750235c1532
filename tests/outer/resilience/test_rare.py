"""Clock skew, slow and full disks, snapshots, races and panics. The full disks need root and loop devices."""

import pytest


@pytest.mark.debug
@pytest.mark.timeout(480)
def test_rare(script):
    script("rare")
