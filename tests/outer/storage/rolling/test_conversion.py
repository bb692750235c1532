"""The step from data format 6 to 7, which moves the memberships to files. Release 0.6.0 first adds memberships to the sample of format 6."""

import pytest

from report import wait_until
from storage.inspection import files_with
from storage.rolling import released
from storage.rolling.memberships import USERS, Memberships
from storage.stored.features import CHAT
from storage.stored.sample import SampleCluster, unpack

pytestmark = [pytest.mark.long, pytest.mark.debug]


@pytest.mark.timeout(4800)
def test_a_node_that_dies_in_the_conversion_loses_no_membership(magpie):
    cluster = SampleCluster(released.binary("0.6.0") or pytest.skip(released.MISSING)).without_clock_hold()
    nodes = cluster.nodes
    unpack("format-6", cluster.home)
    with cluster:
        memberships = Memberships(cluster)
        memberships.start()
        nodes[0].api.publish(CHAT, user_properties={"magpie-mention": "cem"})
        for node in nodes:
            node.kill()
        assert not any((node.directory / "memberships").exists() for node in nodes), "there is nothing left to convert"

        (cluster.home / "failpoints").write_text("shards.written - 20 kill\n")
        for node in nodes:
            node.run_by(magpie, {"FAILPOINTS_FILE": str(cluster.home / "failpoints")})
            node.start()
        wait_until("a node dies in the conversion", 120, lambda: any(node.process.poll() is not None for node in nodes))
        for node in nodes:
            if node.process.poll() is not None:
                node.start()
        cluster.wait_ready()
        wait_until("the conversion ends", 60, lambda: all(node.api.metrics().get("magpie_membership_conversion_steps") == 0 for node in nodes), every=0.5)
        assert all(files_with(node.directory / "memberships", user) for node in nodes for user in USERS)
        memberships.change_and_verify()
        assert nodes[0].api.chats("cem")["chats"][0]["mentions"] == 1
