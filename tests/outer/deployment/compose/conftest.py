"""The image that the nodes run."""

import pytest

from deployment.compose.project import IMAGE
from kit import ROOT
from kit.programs import run


@pytest.fixture(scope="package", autouse=True)
def image(magpie):
    run(["sh", "-c", 'umask 027 && exec "$@"', "sh", ROOT / "deploy/release/image", magpie, IMAGE], 600)
    return IMAGE
