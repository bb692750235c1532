"""The bytes that one node with 40,000 users writes to its disk for a delete and for a marker."""

import contextlib
import re
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from kit.chats import marker_path
from kit.cluster import Cluster, Node

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

USERS = 40_000
CHATS_PER_USER = 50
MEMBERS = 10
MARKERS = 5_000
# Every group that has changed writes a checkpoint in this time.
CHECKPOINT_S = 32


def test_a_delete_and_a_marker_write_few_bytes(magpie, record):
    with Cluster(magpie, 1).with_chats() as cluster, ThreadPoolExecutor(4) as pool:
        node = cluster.nodes[0]
        node.api.keep_history()
        list(pool.map(lambda first: add_users(node, range(first, first + 100)), range(0, USERS, 100)))
        readers = range(0, USERS, USERS // MARKERS)
        ids = list(pool.map(lambda user: node.api.publish(chat(user, 0)), readers))
        deleted = node.api.publish("chat/deleted")
        node.api.call("POST", "/erasures/flush")

        state, log = written(node)
        node.api.call("DELETE", f"/messages/chat%2Fdeleted/{deleted}")
        node.api.call("POST", "/erasures/flush")
        state_after, log_after = written(node)
        record("written for one deleted message, with 40,000 users", (state_after - state) / 1e6, "MB", at_most=9)
        record("the same in the log, which fills new segments for any number of users", (log_after - log) / 1e6, "MB")

        list(pool.map(lambda user, read: node.api.call("PUT", marker_path(name(user), chat(user, 0)), {"read": read}), readers, ids))
        time.sleep(CHECKPOINT_S)
        per_marker = (written(node)[0] - state_after) / MARKERS
        assert per_marker > 50, f"no checkpoint has the markers: {per_marker} bytes were written for each"
        record("written to the store and its files per marker", per_marker / 1e3, "kB", at_most=1)

        node.kill()
        node.start()
        record("restart with 40,000 users", cluster.wait_ready(), "s")


def name(user: int) -> str:
    return f"user-{user}"


def chat(user: int, number: int) -> str:
    return f"chat/group/{number:02}-{user // MEMBERS:011}"


def add_users(node: Node, users: range) -> None:
    node.api.join([(name(user), chat(user, number)) for user in users for number in range(CHATS_PER_USER)])


def written(node: Node) -> tuple[int, int]:
    """The bytes that the process has written so far: outside the log, and by its threads.

    The first includes HTTP responses. `write_bytes` would not, but depends on the kernel's page sizes.
    """
    def of(task: Path) -> int:
        return int(re.findall(r"(?m)^wchar: (\d+)", (task / "io").read_text())[0])

    process = Path(f"/proc/{node.process.pid}")
    log = 0
    for task in (process / "task").iterdir():
        # Idle threads of the pools end at any time.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if "log-" in (task / "comm").read_text():
                log += of(task)
    return of(process) - log, log
