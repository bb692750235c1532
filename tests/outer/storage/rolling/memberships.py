"""Memberships of the last release, which must stay whole at each stage of an upgrade."""

import contextlib
import itertools
from collections.abc import Iterator

from chats.rig import call, join
from nodes import Cluster, Node, http
from report import check, wait_until

# The first has several pages, and together they are in most files.
USERS = [f"paged-{number}" for number in range(40)]


class Memberships:
    def __init__(self, cluster: Cluster):
        self.cluster = cluster
        self.topics = {user: [f"paged/{number:040}" for number in range(150 if user == USERS[0] else 8)] for user in USERS}

    def start(self) -> None:
        join(self.cluster.nodes[0], [(user, topic) for user, topics in self.topics.items() for topic in topics])

    def change_and_verify(self) -> None:
        ended = [{"user": user, "filter": topics.pop()} for user, topics in self.topics.items()]
        call(self.cluster.nodes[0], "POST", "/memberships", {"remove": ended})
        for node, (user, topics) in zip(itertools.cycle(self.cluster.nodes), self.topics.items()):
            found = [it["filter"] for it in call(node, "GET", f"/users/{user}/memberships?limit=1000")["memberships"]]
            check(found == topics, f"{node.name} lists {len(found)} memberships of {user}, and not {len(topics)}")

    @contextlib.contextmanager
    def converting(self) -> Iterator[None]:
        """The body raises the data format. One node dies after it has converted a few files."""
        nodes = self.cluster.nodes
        check(not any((it.directory / "memberships").exists() for it in nodes), "memberships are in files before the format allows it")
        (self.cluster.home / "failpoints").write_text("shards.written - 20 kill\n")
        yield
        wait_until("a node dies in the conversion", 60, lambda: any(it.process.poll() is not None for it in nodes))
        for node in nodes:
            if node.process.poll() is not None:
                node.start()
        self.cluster.wait_ready()
        wait_until("the conversion ends", 60, lambda: all(is_converted(it) for it in nodes), every=0.5)


def is_converted(node: Node) -> bool:
    if "\nmagpie_membership_conversion_steps 0\n" not in http(node.http, "/metrics", token=node.token)[1]:
        return False
    filed = b"".join(file.read_bytes() for file in node.directory.glob("memberships/*"))
    check(all(user.encode() in filed for user in USERS), f"the files of {node.name} lack a user")
    return True
