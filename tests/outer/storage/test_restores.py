"""The data directories and backups that earlier formats have stored (see `stored.py`) are restored with everything in them."""

import contextlib
import functools
import tempfile
from pathlib import Path

from operating import ctl_of, restored, run

import stored_features
from nodes import Cluster, http
from report import check
from stored import ANN, CHAT, JOBS, LOG, STORED, publish_once, tool, unpack


@contextlib.contextmanager
def completed(magpie, home):
    """Starts the node that the release has restored without history, and sends it the history."""
    cluster = Cluster(magpie, 1, defaults=stored_features.SETTINGS)
    (node,) = cluster.nodes
    (home / "awaiting").rename(node.directory)
    with cluster:
        status, text = http(node.http, f"/api/v1/messages/{stored_features.AGED}", token=node.token, seconds=30)
        check(status == 503, f"a page of awaited history is {status} {text[:200]}")
        run(magpie, *ctl_of(node), "restore-history", home / "chain", "--nodes", 1)
        yield cluster


def cluster_from(magpie, home, source):
    if source == "awaiting":
        return completed(magpie, home)
    sources = (home / source,) if source else ("--from-data-dir", home / "node1", home / "node3")
    return restored(magpie, *sources, "--yes", count=1, environment=stored_features.SETTINGS)


def restores(archive, source, options):
    magpie = options.magpie
    with tempfile.TemporaryDirectory(prefix="magpie-stored-") as home:
        home = Path(home)
        unpack(archive, home)
        with cluster_from(magpie, home, source) as cluster:
            (node,) = cluster.nodes

            def queued(client, count, *flags):
                # The filter matches nothing, so all messages come from restored subscriptions.
                return tool("mosquitto_sub", node, "-i", client, "-c", *flags, "-q", "2", "-t", "none", "-C", str(count), "-W", "30")

            tool("mosquitto_pub", node, "-q", "2", "-t", "chat/room", "-m", "after")
            for client, flags in (("old", ()), ("new", ("-V", "5", "-x", "600"))):
                lines = queued(client, len(CHAT) + 2, *flags)
                check(sorted(lines) == sorted([*CHAT, "exactly once", "after"]), f"{client} received {lines}")
            check(sorted(queued("worker", len(JOBS))) == sorted(JOBS), "the share group's messages are missing")
            check(queued("receiver", 1) == ["x"], "the unfinished QoS 2 delivery is not repeated")
            check(tool("mosquitto_sub", node, "-t", "kept/#", "-C", "1", "-W", "30") == ["retained"], "the retained message is missing")
            for command, expected in (("user", "ann"), ("acl", "secret/#"), ("ban", "client:bad")):
                check(expected in run(magpie, *ctl_of(node), command, "list"), f"{expected} is missing")
            if (home / "id").exists():
                check(publish_once(node) == (home / "id").read_text(), "a retry has another id than the original")
            if (home / "calls").exists():
                check(queued("phone", 1, *ANN) == ["ring"], "the backend's subscription is missing")
                check(queued("scribe", len(LOG)) == LOG, "the ordered share group's messages are missing or out of order")
            if (home / "api_key").exists():
                stored_features.check_stored(magpie, node, home, is_restored=True)
                stored_features.check_delivered(magpie, node, home)
            if options.long:
                check(tool("mosquitto_sub", node, "-q", "1", "-t", "gone/#", "-C", "1", "-W", "80") == ["bye"], "the delayed will is missing")


CASES = {f"stored: directories of {path.name.removesuffix('.tar.xz')}": functools.partial(restores, path, None) for path in sorted(STORED.glob("*.tar.xz"))}
CASES["stored: backup of format-4"] = functools.partial(restores, STORED / "format-4.tar.xz", "magpie.backup")
CASES["stored: backup of format-5"] = functools.partial(restores, STORED / "format-5.tar.xz", "magpie.backup")
CASES["stored: incremental backup of format-5"] = functools.partial(restores, STORED / "format-5.tar.xz", "chain")
CASES["stored: backup of format-6"] = functools.partial(restores, STORED / "format-6.tar.xz", "magpie.backup")
CASES["stored: incremental backup by partition of format-6"] = functools.partial(restores, STORED / "format-6.tar.xz", "chain")
CASES["stored: awaited history of format-6"] = functools.partial(restores, STORED / "format-6.tar.xz", "awaiting")
