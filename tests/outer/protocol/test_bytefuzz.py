"""Mutated packets, WebSocket frames and TLS handshakes. It needs OpenSSL."""

import pytest


@pytest.mark.release
@pytest.mark.timeout(1500)
def test_bytefuzz(script, long):
    script("bytefuzz", *(["--minutes=10", "--seeds=10"] if long else []))
