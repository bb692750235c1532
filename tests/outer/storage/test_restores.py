"""The data directories and backups of all released formats are restored with everything in them. It needs the Mosquitto clients."""

import contextlib

import pytest

from kit.api import path
from kit.cluster import Cluster
from storage.stored import features, format_7, format_8, format_9
from storage.stored.sample import ANN, CHAT, JOBS, LOG, NAMES, SETTINGS, SHORT_HOLD, awaiting_will, case, mosquitto, publish_once, unpack

pytestmark = pytest.mark.default

BACKUPS = {
    "format-4": ["magpie.backup"],
    "format-5": ["magpie.backup", "chain"],
    "format-6": ["magpie.backup", "chain", "awaiting"],
    "format-7": ["magpie.backup", "chain", "awaiting"],
    "format-8": ["magpie.backup", "chain", "awaiting"],
    "format-9": ["magpie.backup", "chain", "awaiting"],
}


@pytest.mark.parametrize(("name", "source"), [case(name, source) for name in NAMES for source in ["directories", *BACKUPS.get(name, [])]])
def test_all_is_restored(magpie, long, name, source):
    cluster = Cluster(magpie, 1, settings=SETTINGS | SHORT_HOLD).with_chats()
    with cluster.keeping_home():
        home = cluster.home / "sample"
        home.mkdir()
        unpack(name, home)
        format_9.load_revocation_list(cluster, home)
        sources = ["--from-data-dir", home / "node1", home / "node3"] if source == "directories" else [home / source]
        with completed(cluster, home) if source == "awaiting" else cluster.restored(*sources, "--yes"):
            (node,) = cluster.nodes
            with awaiting_will(node) if long else contextlib.nullcontext():
                check_content(node, home)
            if long and (home / format_7.FILE).exists():
                format_7.check_wills(node)
            if long and (home / format_8.FILE).exists():
                format_8.check_wills(node)


@contextlib.contextmanager
def completed(cluster, home):
    """Starts the node that the release has restored without history, and sends it the history."""
    (node,) = cluster.nodes
    (home / "awaiting").rename(node.directory)
    with cluster:
        node.api.call("GET", path("messages", features.AGED), status=503)
        node.ctl("restore-history", home / "chain", "--nodes", 1)
        yield


def check_content(node, home):
    def queued(client, count, *flags):
        # The filter matches nothing, so all messages come from restored subscriptions.
        return mosquitto("sub", node, "-i", client, "-c", *flags, "-q", "2", "-t", "none", "-C", str(count), "-W", "30")

    mosquitto("pub", node, "-q", "2", "-t", "chat/room", "-m", "after")
    for client, flags in (("old", ()), ("new", ("-V", "5", "-x", "600"))):
        lines = queued(client, len(CHAT) + 2, *flags)
        assert sorted(lines) == sorted([*CHAT, "exactly once", "after"]), f"{client} received {lines}"
    assert sorted(queued("worker", len(JOBS))) == sorted(JOBS), "the share group's messages are missing"
    assert queued("receiver", 1) == ["x"], "the unfinished QoS 2 delivery is not repeated"
    assert mosquitto("sub", node, "-t", "kept/#", "-C", "1", "-W", "30") == ["retained"], "the retained message is missing"
    for command, expected in (("user", "ann"), ("acl", "secret/#"), ("ban", "client:bad")):
        assert expected in node.ctl(command, "list").stdout, f"{expected} is missing"
    if (home / "id").exists():
        assert publish_once(node) == (home / "id").read_text(), "a retry has another id than the original"
    if (home / "calls").exists():
        assert queued("phone", 1, *ANN) == ["ring"], "the backend's subscription is missing"
        assert queued("scribe", len(LOG)) == LOG, "the ordered share group's messages are missing or out of order"
    if (home / "api_key").exists():
        features.check_stored(node, home, is_restored=True)
        features.check_delivered(node, home)
