"""Hostile clients cause no crash and take bounded memory, and other clients are still served. It needs OpenSSL."""

import pytest


@pytest.mark.release
@pytest.mark.timeout(600)
def test_attacks(script):
    script("attacks")
