"""Memberships of the last release, which must stay whole at each stage of an upgrade."""

import itertools

from kit.cluster import Cluster
from report import check

# The first has several pages, and together they are in most files.
USERS = [f"paged-{number}" for number in range(40)]


class Memberships:
    def __init__(self, cluster: Cluster):
        self.cluster = cluster
        self.topics = {user: [f"paged/{number:040}" for number in range(150 if user == USERS[0] else 8)] for user in USERS}

    def start(self) -> None:
        # No history rule keeps these topics.
        self.cluster.nodes[0].api.join(((user, topic) for user, topics in self.topics.items() for topic in topics), history="none")

    def change_and_verify(self) -> None:
        self.cluster.nodes[0].api.leave((user, topics.pop()) for user, topics in self.topics.items())
        for node, (user, topics) in zip(itertools.cycle(self.cluster.nodes), self.topics.items()):
            found = [it["filter"] for it in node.api.get(f"/users/{user}/memberships", limit=1000)["memberships"]]
            check(found == topics, f"{node.name} lists {len(found)} memberships of {user}, and not {len(topics)}")
