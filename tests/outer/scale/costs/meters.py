"""Reads counters of running nodes."""

import re
import time
from collections.abc import Iterable

from nodes import Node, http
from report import check


def series(node: Node, metric: str) -> dict[str, float]:
    """A metric's values by their labels, such as `group="p0"`. A missing metric fails the step."""
    text = http(node.http, "/metrics", token=node.token, seconds=30)[1]
    found = re.findall(rf"(?m)^{metric}(?:{{(.*)}})? (\S+)$", text)
    check(found, f"{node.name} does not report {metric}")
    return {labels: float(value) for labels, value in found}


def total(nodes: Iterable[Node], metric: str) -> float:
    """The sum over all nodes and labels."""
    return sum(sum(series(node, metric).values()) for node in nodes)


def cpu_s(nodes: Iterable[Node]) -> float:
    """The sum over all nodes. The clock ids are those of `clock_getcpuclockid`."""
    return sum(time.clock_gettime((~node.process.pid << 3) | 2) for node in nodes)
