"""The step from data format 6 to 7, which moves the memberships to files. It begins with the sample of format 6."""

import pytest

from kit.chats import marker_path
from report import wait_until
from storage.inspection import files_with
from storage.rolling.memberships import USERS, Memberships
from storage.stored.features import CHAT
from storage.stored.sample import SampleCluster, unpack

pytestmark = [pytest.mark.default, pytest.mark.debug]


def test_a_node_that_dies_in_the_conversion_loses_no_membership(magpie):
    cluster = SampleCluster(magpie)
    nodes = cluster.nodes
    unpack("format-6", cluster.home)
    for node in nodes:
        node.environment["FAILPOINTS_FILE"] = str(cluster.home / "failpoints")
    with cluster:
        memberships = Memberships(cluster)
        memberships.start()
        api = nodes[0].api
        mention = api.publish(CHAT, user_properties={"magpie-mention": "cem"})
        assert api.attempt("PUT", marker_path("cem", CHAT), {"clear": mention}).status in (400, 409)
        api.call("PUT", marker_path("cem", CHAT), {"private": "x"}, 409)
        for field in ({"data": None}, {"if": "present"}):
            assert "format 8" in api.call("POST", "/memberships", {"add": [{"user": "cem", "filter": CHAT, **field}]}, 409)["error"]
        [row] = api.chats("cem")["chats"]
        assert (row.get("mentions", 0), row["newest"]["id"]) == (0, mention), "a mention or a clear has an effect before data format 7"
        assert not any((node.directory / "memberships").exists() for node in nodes), "memberships are in files before the format allows it"

        (cluster.home / "failpoints").write_text("shards.written - 20 kill\n")
        # The fail point can kill a node before `ctl upgrade` has its answer.
        upgrade = nodes[0].ctl("upgrade", code=None)
        wait_until(f"a node dies in the conversion after {upgrade}", 60, lambda: any(node.process.poll() is not None for node in nodes))
        for node in nodes:
            if node.process.poll() is not None:
                node.start()
        cluster.wait_ready()
        wait_until("the conversion ends", 60, lambda: all(node.api.metrics().get("magpie_membership_conversion_steps") == 0 for node in nodes), every=0.5)
        assert all(files_with(node.directory / "memberships", user) for node in nodes for user in USERS)
        memberships.change_and_verify()
        assert api.chats("cem")["chats"][0]["mentions"] == 1
