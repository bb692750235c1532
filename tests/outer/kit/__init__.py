"""What all suites share: the cluster, the HTTP API, the MQTT clients, and the programs around them."""

from pathlib import Path

OUTER = Path(__file__).resolve().parents[1]
ROOT = OUTER.parents[1]
