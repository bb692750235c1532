"""Where the replicas of a cluster are, by the reports of their leaders."""

import itertools
from collections.abc import Sequence

from kit.cluster import Node, partition_of
from report import Failure, wait_until

SETTLED_WITHIN_S = 240


def voters(asked: Node) -> dict[int, set[str]]:
    """Returns the names of the voters of each partition that has a leader."""
    status = asked.api.get("/status", nodes="all")
    names = {member["id"]: member["name"] for member in status["members"]}
    led = [group for group in status["groups"] if group["leading"] and group["group"] != "control"]
    return {int(group["group"]): {names.get(voter, voter) for voter in group["voters"]} for group in led}


def await_replicas(nodes: Sequence[Node], partitions: int, factor: int = 3) -> float:
    """Waits until these nodes have all replicas, evenly spread and complete, and each reports the full margin. Returns the time that this took."""
    seen: dict[str, object] = {}

    def is_settled() -> bool:
        if not all(node.is_ready() for node in nodes):
            seen["readiness"] = [node.readiness() for node in nodes]
            return False
        seen["voters"] = found = voters(nodes[0])
        counts = [sum(node.name in names for names in found.values()) for node in nodes]
        if sum(counts) != partitions * factor or any(len(names) != factor for names in found.values()) or max(counts) - min(counts) > 1:
            return False
        for node in nodes:
            status = node.status()
            seen["last"] = (node.name, status["failures_tolerated"], status["weakest_groups"], status["replication"]["summary"], status["missing_history"])
            if status["failures_tolerated"] != factor // 2 or status["replication"]["copying"] or status["missing_history"]:
                return False
        return True

    try:
        return wait_until(f"{len(nodes)} nodes have {factor} replicas of each partition", SETTLED_WITHIN_S, is_settled, every=1)
    except Failure as error:
        raise Failure(f"{error}: {seen}") from error


def await_down(asked: Node, *lost: Node) -> None:
    def is_down() -> bool:
        return {it["node"] for it in asked.status()["replication"]["down"]} >= {node.name for node in lost}

    wait_until("the cluster declares the nodes down", 90, is_down, every=0.5)


def key_in(partition: int, partitions: int, prefix: str) -> str:
    """Returns a topic or a client id of that partition."""
    keys = (f"{prefix}{number}" for number in itertools.count())
    return next(key for key in keys if partition_of(key, partitions) == partition)
