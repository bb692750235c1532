"""Gives nodes system clocks of their own, which a test can set while they run. It needs libfaketime."""

from pathlib import Path

import pytest

from kit.cluster import Cluster, Node


class Clocks:
    """Create it before the cluster starts. The monotonic clocks stay right, as they do when a real clock is set."""

    def __init__(self, cluster: Cluster) -> None:
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None) or pytest.skip("it needs libfaketime")
        self.files = {node: cluster.home / f"{node.name}.clock" for node in cluster.nodes}
        self.set(0, *cluster.nodes)
        for node, file in self.files.items():
            node.defaults |= {
                "LD_PRELOAD": str(library),
                "FAKETIME_TIMESTAMP_FILE": str(file),
                "FAKETIME_CACHE_DURATION": "1",
                "FAKETIME_DONT_FAKE_MONOTONIC": "1",
                "NO_FAKE_STAT": "1",
            }

    def set(self, ahead_s: int, *nodes: Node) -> None:
        """A running node sees the change within two seconds."""
        for node in nodes:
            new = self.files[node].with_suffix(".new")
            new.write_text(f"{ahead_s:+}\n")
            new.rename(self.files[node])
