"""The data directories and backups that earlier formats have stored (see `stored.py`) are restored with everything in them."""

import functools
import tarfile
import tempfile
from pathlib import Path

import stored_features
from operating import ctl_of, restored, run
from report import check
from stored import ANN, CHAT, JOBS, LOG, STORED, publish_once, tool


def restores(archive, backup, options):
    magpie = options.magpie
    with tempfile.TemporaryDirectory(prefix="magpie-stored-") as home:
        home = Path(home)
        with tarfile.open(archive) as stored:
            # Without a filter: the Python of Debian 12 has none, and the archive is ours.
            stored.extractall(home)
        sources = (home / backup,) if backup else ("--from-data-dir", home / "node1", home / "node3")
        with restored(magpie, *sources, "--yes", count=1, environment=stored_features.SETTINGS) as cluster:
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
                stored_features.check_stored(magpie, node, home)
                stored_features.check_delivered(magpie, node, home)
            if options.long:
                check(tool("mosquitto_sub", node, "-q", "1", "-t", "gone/#", "-C", "1", "-W", "80") == ["bye"], "the delayed will is missing")


CASES = {f"stored: directories of {path.name.removesuffix('.tar.xz')}": functools.partial(restores, path, None) for path in sorted(STORED.glob("*.tar.xz"))}
CASES["stored: backup of format-4"] = functools.partial(restores, STORED / "format-4.tar.xz", "magpie.backup")
CASES["stored: backup of format-5"] = functools.partial(restores, STORED / "format-5.tar.xz", "magpie.backup")
CASES["stored: incremental backup of format-5"] = functools.partial(restores, STORED / "format-5.tar.xz", "chain")
