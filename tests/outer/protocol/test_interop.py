"""paho, the Mosquitto clients and MQTT.js in all versions, QoS levels and transports. It needs Chromium, Node, Mosquitto and OpenSSL."""

import pytest


@pytest.mark.default
@pytest.mark.browser
@pytest.mark.timeout(1500)
def test_interop(script, long):
    script("interop", *(["--long"] if long else []))
