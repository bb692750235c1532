"""What commands and clients get from a node that still writes data format 7, and after the upgrade."""

from contextlib import closing
from pathlib import Path

import pytest

from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client
from report import wait_until
from storage.rolling import released

pytestmark = pytest.mark.default

NEEDS_8 = "needs data format 8"
PLAIN = '[history."a/#"]\nfor = "1d"\n'
NEW_ENTRIES = (
    '[history."b/#"]\nfor = "1d"\nqos0 = true\n',
    '[sinks.readings]\nfilters = ["b/#"]\nurl = "http://127.0.0.1:{port}/"\nqos0 = true\n',
    "[users.pump]\nno_password = true\n",
    '[history."c/#"]\nfor = "1d"\nonly_stored = true\n',
    '[history."d/#"]\nfor = "1d"\nexpiry_intervals = ["1h"]\n',
    '[users.bot]\npassword = {{ file = "{home}/password" }}\nlimits.history_exempt = true\n',
)
BAN = ("ban", "add", "--dry-run", "key:" + "ab" * 32)
REVOKE = ("user", "revoke-tokens", "ann")
EXPLAIN = ("explain", "subscribe", "-", "$queue/j/#")


def queue_subscriptions(node: Node) -> list[str]:
    with closing(Client(node.mqtt, "worker")) as worker:
        worker.subscribe("$queue/j/#")
        return sorted(it["filter"] for it in node.api.get("/clients/worker/subscriptions")["subscriptions"])


def test_features_of_format_8_wait_for_the_upgrade(magpie: Path, tmp_path: Path) -> None:
    older = released.binary()
    if older is None:
        pytest.skip(released.MISSING)
    if released.NAME != "0.6.0":
        pytest.skip("the last release has data format 8")
    file = tmp_path / "cluster.toml"
    (tmp_path / "password").write_text("correct horse")
    with Cluster(older, 1, CALM) as cluster:
        [node] = cluster.nodes
        node.stop()
        node.run_by(magpie, {})
        node.start()
        wait_until("the node is ready", 60, node.is_ready)
        entries = [it.format(port=node.http, home=tmp_path) for it in NEW_ENTRIES]
        for entry in entries:
            file.write_text(PLAIN + entry)
            for command in ("diff", "apply"):
                done = node.ctl(command, file, code=None)
                assert done.returncode and NEEDS_8 in done.stderr, done
            assert node.api.get("/configuration")["configuration"]["history"] == {}
        done = node.ctl(*BAN, code=None)
        assert done.returncode and NEEDS_8 in done.stderr, done
        assert NEEDS_8 in node.ctl(*REVOKE, code=1).stderr
        file.write_text('[settings]\n"cluster.connection_events" = true\n')
        assert NEEDS_8 in node.ctl("diff", file, code=1).stderr
        assert NEEDS_8 in node.ctl("settings", "set", "cluster.connection_events", "true").stderr
        assert queue_subscriptions(node) == ["$queue/j/#"]
        assert "nothing from j/# arrives" in node.ctl(*EXPLAIN).stdout

        node.ctl("upgrade")
        assert queue_subscriptions(node) == ["$queue/j/#", "$share/$queue/j/#"]
        assert "messages from j/# arrive" in node.ctl(*EXPLAIN).stdout
        node.ctl(*BAN)
        node.ctl(*REVOKE)
        file.write_text(PLAIN + "".join(entries))
        node.ctl("apply", file)
