"""Shared subscriptions, ordered or not, whose members go offline, move and crash."""

import pytest


@pytest.mark.release
@pytest.mark.timeout(600)
def test_shares(script):
    script("shares")
