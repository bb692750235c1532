"""The guard of `magpie ctl apply` in a cluster of two releases."""

import contextlib

import pytest

from kit.cluster import CALM, Cluster
from kit.mqtt.blocking import Client
from report import wait_until
from storage.rolling import released

pytestmark = pytest.mark.long


def test_the_persistent_clients_of_an_older_node_are_checked(magpie, tmp_path):
    older = released.binary() or pytest.skip(released.MISSING)
    file = tmp_path / "cluster.toml"
    with Cluster(older, defaults=CALM) as cluster, contextlib.ExitStack() as clients:
        new, old, _ = cluster.nodes
        new.stop()
        new.run_by(magpie, {})
        new.start()
        wait_until("the upgraded node is ready", 60, new.is_ready)
        for node, name, clean in [(old, "old", False), (old, "passing", True), (new, "new", False)]:
            client = clients.enter_context(contextlib.closing(Client(node.mqtt, name, 4, clean=clean)))
            client.subscribe("orders/#", qos=1)
        file.write_text("acl = [{ effect = 'allow', action = 'all', who = 'everybody', pattern = 'order/#' }]")
        diff = new.ctl("diff", file, magpie=magpie, code=None)
        assert "! the change forbids subscriptions of 2 persistent sessions" in diff.stdout
        assert "not all sessions" not in diff.stderr
        assert "--yes" in new.ctl("apply", file, magpie=magpie, code=1).stderr

        old.kill()
        warning = new.ctl("diff", file, magpie=magpie, code=None).stderr
        assert "not all sessions" in warning
        assert old.name in warning
