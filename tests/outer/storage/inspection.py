"""What several suites look up in running nodes and on their disks."""

import re
from pathlib import Path

import packets
from kit import programs
from kit.api import Api, Json, path
from kit.chats import device
from kit.cluster import Node
from report import check, wait_until


def history(api: Api, topic: str) -> list[Json]:
    """Returns the messages of a topic, oldest first."""
    return [message for page in api.pages(path("messages", topic), "before", limit=1000) for message in page["messages"]][::-1]


def payloads(node: Node, topic: str) -> list[str]:
    return [message["payload"] for message in history(node.api, topic)]


def accepts_token(node: Node, user: str, issued_s: int) -> bool:
    """Whether a token with this `iat` logs in. It has not expired."""
    try:
        device(node, user, "token", version=5, claims={"iat": issued_s}).disconnect()
    except packets.Closed as refusal:
        check(str(refusal) == "CONNACK 0x86", f"a token gets {refusal}")
        return False
    return True


def files_with(directory: Path, text: str) -> list[str]:
    return programs.output(["grep", "-rlF", text, directory], code=None).split()


def newest_format(magpie: Path) -> int:
    return int(re.findall(r"data format (\d+)", programs.output([magpie, "--version"]))[0])


def wait_replicated(nodes: list[Node], partitions: int = 8) -> None:
    """Waits until each of at most three nodes votes in the control group and in all partitions."""
    def is_voter(node: Node) -> bool:
        groups = node.status()["groups"]
        return len(groups) == partitions + 1 and all(len(group["voters"]) == len(nodes) for group in groups)

    wait_until("every node has a replica of every group", 90, lambda: all(map(is_voter, nodes)), 0.2)
