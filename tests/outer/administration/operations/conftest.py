import contextlib

import pytest

from administration.operations.operator import Operator


@pytest.fixture(scope="package")
def operator(magpie):
    with contextlib.ExitStack() as stack:
        yield Operator(magpie, stack)
