"""Sinks: signed CloudEvents, PostgreSQL through the manual's receiver, ClickHouse, InfluxDB, Kafka and MQTT brokers, while nodes and receivers fail.

It needs PostgreSQL, `kcat`, Mosquitto, Express and OpenSSL; with --long, also ClickHouse, InfluxDB, and `cargo` and `micromamba` to install a second Kafka server.
The faults are those of `durable`. Network partitions and power loss need root, and are skipped without it.
"""
