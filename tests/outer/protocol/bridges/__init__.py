"""Mosquitto brokers that are bridged to a cluster, and the move from Mosquitto, both as the guides show them. It needs Mosquitto."""
