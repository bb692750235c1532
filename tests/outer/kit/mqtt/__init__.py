"""The MQTT clients of the suites. `packets.py` encodes what they send; `version` is 4 for MQTT 3.1.1 and 5 for MQTT 5."""
