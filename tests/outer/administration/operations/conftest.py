import contextlib

import pytest

from administration.operations.rig import Rig


@pytest.fixture(scope="package")
def rig(magpie):
    with contextlib.ExitStack() as stack:
        yield Rig(magpie, stack)
