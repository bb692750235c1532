"""The fixtures of the benchmarks."""

from pathlib import Path

import pytest


@pytest.fixture
def binaries(baseline: Path | None, magpie: Path) -> list[Path]:
    """The binaries to compare, the older one first."""
    return [baseline, magpie] if baseline else [magpie]
