"""Takes users' reports of messages. moderate.py shows them to a moderator."""

import json
from urllib.parse import quote

import broker
import chats
import limits
from broker import Json
from flask import Blueprint, abort
from web import db, field, me

# A report keeps this many of the oldest versions, and as many of the newest.
VERSIONS_PER_END = 50

routes = Blueprint("reports", __name__)


@routes.post("/api/chats/<chat>/reports")
def report(chat: str) -> Json:
    """The evidence comes from the broker, so the reporter cannot forge it. The report keeps a copy, so the sender cannot delete it."""
    user, reason = me(), field("reason", 500)
    chats.require_member(chat)
    limits.REPORTS.take(user)
    topic = f"chat/{chat}"
    seen = broker.message(topic, field("message", 64))
    if not seen or seen.get("deletes"):
        abort(404, "there is no such message")
    # The id may be that of an edit, but only its original can be deleted.
    original = seen.get("edits") or seen["id"]
    versions, is_complete = versions_of(topic, original)
    kept = {one["id"]: one.get("payload") for one in (*versions[:VERSIONS_PER_END], *versions[-VERSIONS_PER_END:], seen)}
    texts = json.dumps([text for _, text in sorted(kept.items())], ensure_ascii=False)
    # A repeated request changes nothing. Another reason, or a new edit, makes a further report.
    with db():
        db().execute(
            "INSERT OR IGNORE INTO reports (reporter, reason, chat, message, sender, texts, has_all_versions) VALUES (?, ?, ?, ?, ?, ?, ?)",
            [user, reason, chat, original, seen["sender"], texts, is_complete and len(kept) == len(versions)],
        )
    return {}


def versions_of(topic: str, message_id: str) -> tuple[list[Json], bool]:
    """Returns a message and its edits, and whether they are complete. It reads only one page, so that a report takes bounded work."""
    original = broker.message(topic, message_id)
    page = broker.call("GET", f"/messages/{quote(topic, safe='')}?after={message_id}&amends_upto={message_id}&without_quiet=true&limit=1000")
    edits = [one for one in page["messages"] if one.get("edits") == message_id]
    return ([original, *edits], not page["next"]) if original else (edits, False)
