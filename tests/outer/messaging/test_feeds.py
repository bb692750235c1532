"""Runs every block of docs/guides/feeds.md as it is printed, apart from the port, and tests the filters of lists and badges, and closing a large channel.

The suite needs curl and Node.
"""

import contextlib
import json
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import packets
from kit import ROOT
from kit.api import Json, path
from kit.chats import ask, device, take
from kit.cluster import CALM, STEADY, Cluster, Node, partition_of
from kit.manual import blocks
from kit.programs import Program, output, running
from report import wait_until

pytestmark = pytest.mark.default

GUIDE = "guides/feeds.md"
LIBRARY = ROOT / "crates/chat-js"
PASSWORD = "correct horse"
WITHIN_S = 60


@pytest.fixture(scope="module")
def node(magpie: Path) -> Iterator[Node]:
    settings = {"auth.jwt_superuser_claim": "root", "cluster.push_delay": "1s"}
    with Cluster(magpie, 1, CALM, settings).with_chats() as cluster:
        yield cluster.nodes[0]


class Reader:
    """Types the guide's commands, and notes which it has typed."""

    def __init__(self, node: Node, directory: Path) -> None:
        self.node, self.directory = node, directory
        self.typed: list[str] = []
        (directory / "magpie").symlink_to(node.magpie.resolve())
        key = node.api.call("POST", "/api-keys", {"name": "feeds", "scope": "backend"}, 201)["key"]
        variables = {"API": f"http://127.0.0.1:{node.http}/api/v1", "KEY": key, "PASSWORD": PASSWORD, "PATH": f"{directory}:{os.environ['PATH']}"}
        self.environment = os.environ | node.ctl_variables | variables

    def type(self, heading: str) -> str:
        (block,) = blocks(GUIDE, "sh", heading)
        self.typed.append(block)
        script = 'curl() { command curl --silent --fail-with-body "$@" && echo; }\n' + block.replace("magpie rr", f"magpie rr -p {self.node.mqtt}")
        return output(["bash", "-ec", script], env=self.environment)

    def answers(self, heading: str) -> list[Any]:
        return [json.loads(line) for line in self.type(heading).splitlines() if line]

    def run_program(self) -> contextlib.AbstractContextManager[Program]:
        (source,) = blocks(GUIDE, "js")
        (self.directory / "node_modules").symlink_to(LIBRARY / "node_modules")
        aliases = [f"--alias:@magpiemq/chat{name}={LIBRARY}/src/{module}.ts" for name, module in (("", "index"), ("/posts", "posts"))]
        bundle = [LIBRARY / "node_modules/.bin/esbuild", "--bundle", "--format=esm", "--external:mqtt", "--outfile=feed.mjs", *aliases]
        output(bundle, stdin=source.replace(":1883", f":{self.node.mqtt}"), cwd=self.directory)
        return running(["node", "feed.mjs"], self.directory / "feed.log", cwd=self.directory, env=self.environment)


def await_feed(program: Program, lines: list[str]) -> None:
    program.wait_until(f"the feed is {lines}", lambda: program.log.read_text().split("--- Your feed\n")[-1].splitlines() == lines, WITHIN_S)


def key_of(message: Json) -> str:
    return str(dict(message["user_properties"])["magpie-key"])


def test_the_guide(node: Node, tmp_path: Path) -> None:
    api, reader = node.api, Reader(node, tmp_path)
    api.call("POST", "/settings", {"set": {"cluster.chats": False}})
    reader.type("Keep the posts")
    first, again = ([result for answer in reader.answers("Post") for result in answer["results"]] for _ in range(2))
    assert [(it["id"], True) for it in first] == [(it["id"], it["duplicate"]) for it in again]
    reader.type("Follow")

    over_mqtt, over_http = reader.answers("Read the feed")
    assert over_mqtt["messages"] == over_http["messages"]
    rest = api.get("/users/ben/timeline", filter="posts/#", before=over_mqtt["next"])
    newest, *copies = [key_of(it) for it in over_http["messages"] + rest["messages"]]
    assert (newest, sorted(copies), rest["next"]) == ("2/birds", ["1/ann", "1/birds"], None)
    assert [key_of(it) for it in api.messages("posts/tag/birds")["messages"]] == ["2/birds", "1/birds"]

    with (
        reader.run_program() as program,
        contextlib.closing(device(node, "ben", "phone", 5)) as phone,
        contextlib.closing(device(node, "worker", claims={"root": True})) as worker,
    ):
        _, crows, magpie = blocks(GUIDE, "text")[0].splitlines()
        await_feed(program, [crows, magpie])
        worker.subscribe("$events/push/+")
        reader.type("Notify a large channel")
        post = api.publish("posts/by/ann", "It is back", sender="ann", key="3/ann")
        assert phone.receive(packets.PUBLISH).user_properties()["magpie-key"] == "3/ann"
        await_feed(program, ["ann: It is back", crows, magpie])
        while (event := json.loads(take(worker, "$events/push/", WITHIN_S)))["id"] != post:
            pass
        assert (event["broadcast"], event.get("users", [])) == (True, [])

        assert api.call("POST", "/unread", {"users": ["ben"]})["users"]["ben"]["unread"] == 1
        assert reader.answers("Keep follows out of the badge") == [{"users": {"ben": {"unread": 0, "chats": 0, "mentions": 0}}}]
        assert reader.answers("Count the followers") == [1, {"members": 1}]
        reader.type("Close a channel")
        await_feed(program, ["ann: It is back", magpie])
    assert set(reader.typed) == set(blocks(GUIDE, "sh"))


def test_a_filter_selects_the_chats_of_lists_and_badges(node: Node) -> None:
    api, chats, follows = node.api, [f"mixed/chat/{number}" for number in range(3)], [f"mixed/posts/{number}" for number in range(3)]
    api.keep_history("mixed/#")
    api.call("POST", "/acl", {"effect": "allow", "action": "subscribe", "who": "everybody", "pattern": "inbox/%u"}, 201)
    api.join(("dan", topic) for topic in chats + follows)
    api.call("POST", "/publish", {"messages": [{"topic": topic, "payload": "x", "mentions": ["dan"]} for topic in chats + follows + follows]})
    for fields, unread, count in (({}, 9, 6), ({"filter": "mixed/chat/+"}, 3, 3), ({"filter": "mixed/posts/0"}, 2, 1), ({"filter": "other/#"}, 0, 0)):
        assert api.call("POST", "/unread", {"users": ["dan"], **fields})["users"]["dan"] == {"unread": unread, "chats": count, "mentions": unread}

    def read(request: Any, **fields: Any) -> tuple[list[str], str]:
        pages = [request(filter="mixed/chat/+", limit=1, **fields)]
        while pages[-1]["next"]:
            pages.append(request(filter="mixed/chat/+", limit=1, after=pages[-1]["next"], **fields))
        return sorted(row["topic"] for page in pages for row in page["chats"]), pages[-1]["sync"]

    with contextlib.closing(device(node, "dan")) as phone:
        for request in (partial(api.chats, "dan"), partial(ask, phone)):
            topics, sync = read(request)
            assert topics == chats
            for topic in [*chats[:2], *follows]:
                api.publish(topic)
            assert read(request, since=sync)[0] == chats[:2]
        for field, value in (("since", sync), ("after", ask(phone, filter="mixed/chat/+", limit=1)["next"]), ("filter", "mixed/#/chat")):
            answer = ask(phone, **{field: value})
            assert (answer["code"], answer["field"]) == ("bad_request", field)


@pytest.mark.long
def test_closing_a_large_channel_survives_a_killed_node(magpie: Path) -> None:
    channel, members = "posts/by/star", [f"fan-{number:05}" for number in range(20_000)]
    route = "/memberships?filter=posts%2Fby%2Fstar"
    with Cluster(magpie, 3, STEADY).with_chats() as cluster, ThreadPoolExecutor(1) as pool:
        victim = cluster.leader_of(partition_of(channel, 3))
        survivor = cluster.others(victim)[0]

        def count(node: Node, topic: str = channel) -> int | None:
            response = node.api.attempt("GET", f"/memberships/count?filter={path(topic)[1:]}")
            return response.json["members"] if response.status == 200 else None

        survivor.api.call("POST", "/acl", {"effect": "allow", "action": "subscribe", "who": "everybody", "pattern": "user/%u"}, 201)
        survivor.api.join([*((user, channel) for user in members), *((user, "posts/by/other") for user in members[::100])])
        assert count(survivor) == len(members)
        with contextlib.closing(device(survivor, members[-100])) as phone:
            closing = pool.submit(victim.api.attempt, "DELETE", route)
            wait_until("the closing has begun", WITHIN_S, lambda: count(survivor) not in (None, len(members)), every=0.01)
            victim.kill()
            assert closing.result().status != 200, "the closing has ended before the node was killed"
            # Nobody repeats the request.
            wait_until("the channel is empty", 5 * WITHIN_S, lambda: count(survivor) == 0, every=0.5)
            wait_until("a repeated request completes", WITHIN_S, lambda: survivor.api.attempt("DELETE", route).json == {"members": 0, "complete": True})
            survivor.api.publish(channel, "closed")
            survivor.api.publish("posts/by/other", "open")
            assert take(phone, "posts/") == b"open"
        victim.start()
        cluster.wait_ready()
        victim.api.join([("newcomer", channel)])
        assert [(count(node), count(node, "posts/by/other")) for node in cluster.nodes] == [(1, 200)] * 3
