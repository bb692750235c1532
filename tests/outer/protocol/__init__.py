"""MQTT conformance, third-party clients and hostile input."""
