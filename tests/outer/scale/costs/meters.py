"""Reads the counters of a running node."""

from kit.cluster import Node
from report import check


def partition_entries(node: Node) -> float:
    """Returns the number of committed log entries, without those of the control group."""
    committed = {series: value for series, value in node.api.metrics().items() if series.startswith("magpie_raft_committed_entries_total{")}
    check(committed, f"{node.name} reports no committed entries")
    return sum(value for series, value in committed.items() if "control" not in series)
