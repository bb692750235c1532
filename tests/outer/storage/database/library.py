"""Compares what the chat library shows with what SQL gives."""

import json
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from kit import ROOT
from kit.cluster import Node
from kit.logins import token
from kit.programs import output
from report import check
from storage.database.reading import check_equal
from storage.database.source import HERE, Source

# Takes topics, and returns the old id for each of their new ids.
IdMap = Callable[[set[str]], dict[str, int]]


def compare(node: Node, source: Source, users: Iterable[int], id_map: IdMap) -> str:
    device = Path(source.home) / "device.cjs"
    esbuild = ROOT / "crates/chat-js/node_modules/.bin/esbuild"
    output([esbuild, HERE / "device.mjs", "--bundle", "--platform=node", f"--outfile={device}"], 120)
    views = {user: source.view(user) for user in users}
    rows = [row for view in views.values() for row in view]
    check(any(row["unread"] for row in rows), "the sample has no unread messages")
    old_ids = id_map({row["topic"] for row in rows})
    for user, view in views.items():
        password = token({"sub": str(user), "exp": int(time.time()) + 3600})
        shown = json.loads(output(["node", str(device), f"mqtt://{node.host}:{node.mqtt}", str(user), password], 300))
        for row in shown:
            row["newest"] = row["newest"] and old_ids[row["newest"]]
            for message in row["messages"]:
                message["id"] = old_ids[message["id"]]
                message["reply_to"] = old_ids.get(message["reply_to"])
        check_equal(f"the chats of user {user}", shown, view)
    return f"{len(views)} lists, {len(rows)} unread counts and {sum(len(row['messages']) for row in rows):,} messages equal SQL's"
