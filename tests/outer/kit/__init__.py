"""What all suites share: the cluster, the HTTP API, the MQTT clients, and the programs around them."""

import os
from pathlib import Path

OUTER = Path(__file__).resolve().parents[1]
ROOT = OUTER.parents[1]
# Downloads and builds are kept there between runs.
CACHE = Path(os.environ.get("CI_CACHE") or Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "magpie-ci"))
