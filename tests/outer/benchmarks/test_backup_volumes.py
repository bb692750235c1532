"""Measures a backup by partition and its restore, on volumes in memory that are too small for all history. It needs root."""

import pytest

from storage.backups.outgrowing import outgrown
from storage.backups.s3 import serving
from storage.backups.taking import new_key

pytestmark = pytest.mark.timeout(0)


def test_backup_volumes(magpie, parameter, tmp_path):
    """`mib` is the size of the history. Each volume has 100 MiB less."""
    mib = parameter("mib", 2600)
    # The proxy would take a core.
    with serving(has_proxy=False):
        outgrown(magpie, new_key(tmp_path / "key"), mib, parameter("volume_mib", mib - 100))
