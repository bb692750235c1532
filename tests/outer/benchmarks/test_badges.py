"""Measures the CPU time of badges against that of chat lists, and of whole lists by their length, on one node."""

import json
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from benchmarks.rig import started
from kit.chats import ask, device
from kit.cluster import Cluster, Node

pytestmark = pytest.mark.timeout(0)

ROUNDS = 3
# Long enough for the checkpoints of the set-up to be written.
SETTLE_S = 3


@pytest.fixture
def node(magpie: Path) -> Iterator[Node]:
    with started(Cluster(magpie, 1, settings={"history.requests_per_second": 0}).with_chats()) as cluster:
        cluster.nodes[0].api.keep_history()
        yield cluster.nodes[0]


def publish(node: Node, chats: Sequence[str]) -> None:
    for at in range(0, len(chats), 1000):
        messages = [{"topic": chat, "payload": "x" * 100, "qos": 1, "sender": "friend"} for chat in chats[at:at + 1000]]
        node.api.call("POST", "/publish", {"messages": messages})


def least_cpu_s(node: Node, work: Callable[[], object]) -> float:
    times = []
    for _ in range(ROUNDS):
        before = node.cpu_s()
        work()
        times.append(node.cpu_s() - before)
    return min(times)


def test_badges_against_lists(node: Node, parameter: Callable[[str, int], int]) -> None:
    """Each chat has two members and a message from before they joined. Every fifth has three unread ones."""
    users, each = [f"user{number}" for number in range(parameter("users", 1000))], parameter("chats", 50)
    memberships = [(user, f"chat/{number // 2}/{chat}") for number, user in enumerate(users) for chat in range(each)]
    chats = sorted({chat for _, chat in memberships})
    publish(node, chats)
    node.api.join(memberships, history="all")
    publish(node, chats[::5] * 3)
    time.sleep(SETTLE_S)
    # The lists share one connection, so that they do not pay for connecting.
    connection, listed, counted = HTTPConnection("127.0.0.1", node.http), {}, {}

    def lists() -> None:
        for user in users:
            connection.request("GET", f"/api/v1/users/{user}/chats", headers={"Authorization": f"Bearer {node.token}"})
            listed[user] = sum(it["unread"] for it in json.load(connection.getresponse())["chats"])

    def badges() -> None:
        counted.update({user: it["unread"] for user, it in node.api.call("POST", "/unread", {"users": users})["users"].items()})

    lists_s, badges_s = least_cpu_s(node, lists), least_cpu_s(node, badges)
    connection.close()
    assert counted == listed and any(listed.values())
    print(f"{len(users)} users with {each} chats: lists {lists_s:.3f} s, POST /unread {badges_s:.3f} s, ratio {badges_s / lists_s:.2f}")


def read_whole(request: Callable[..., Any], chats: Sequence[str], limit: int) -> None:
    rows = len((page := request(limit=limit))["chats"])
    while page["next"]:
        rows += len((page := request(limit=limit, after=page["next"]))["chats"])
    assert rows == len(chats)


@pytest.mark.parametrize("is_old", [False, True], ids=["recent", "old"])
def test_whole_lists(node: Node, is_old: bool, parameter: Callable[[str, int], int]) -> None:
    """Each chat has one unread message. Old messages are in the history files, as after an import."""
    longest = parameter("longest", 6000)
    for count in (longest // 10, longest):
        user, chats = f"support{count}", [f"chat/{count}/{number}" for number in range(count)]
        node.api.join([(user, chat) for chat in chats])
        publish(node, chats)
        if is_old:
            node.ctl("erasure", "topic", "chat/other", "--yes")
            node.ctl("erasure", "flush")
        time.sleep(SETTLE_S)
        phone = device(node, user)
        for name, request in (("HTTP", partial(node.api.chats, user)), ("MQTT", partial(ask, phone))):
            times = [f"{least_cpu_s(node, partial(read_whole, request, chats, limit)):.3f} s at {limit} a page" for limit in (10, 100, 1000)]
            print(f"{count} chats over {name}: {', '.join(times)}")
