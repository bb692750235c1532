"""Puts Helm and kubectl on the PATH."""

import pytest

from deployment.manifests import TOOLS


@pytest.fixture(scope="package", autouse=True)
def tools():
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(TOOLS), prepend=":")
        yield
