"""The command `run` of the example."""

import pytest

pytestmark = [pytest.mark.default, pytest.mark.browser]


def test_the_command_names_the_mistakes_of_an_operator(messenger):
    assert "already running" in messenger.refusal(), "a second run is not recognized"
    assert "is in use" in messenger.refusal("--data-dir", messenger.home / "other"), "a used port is not named"
    assert "is not a program" in messenger.refusal("--magpie", "/nonexistent"), "a missing broker is not named"
