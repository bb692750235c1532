"""Takes users' reports of messages. moderate.py shows them to a moderator."""

import json
from urllib.parse import quote

import broker
import chats
import limits
from broker import Json
from flask import Blueprint, abort
from web import db, field, me

EDITS_MAX = 10

routes = Blueprint("reports", __name__)


@routes.post("/api/chats/<chat>/reports")
def report(chat: str) -> Json:
    """The evidence comes from the broker, so the reporter cannot forge it. The report keeps a copy, so the sender cannot delete it."""
    user, reason = me(), field("reason", 500)
    chats.require_member(chat)
    limits.REPORTS.take(user)
    topic = f"chat/{chat}"
    message = broker.message(topic, field("message", 64)) or abort(404, "there is no such message")
    texts = [version.get("payload") for version in (message, *edits_of(topic, message["id"]))]
    with db():
        db().execute(
            "INSERT OR REPLACE INTO reports (reporter, reason, chat, message, sender, texts) VALUES (?, ?, ?, ?, ?, ?)",
            [user, reason, chat, message["id"], message["sender"], json.dumps(texts, ensure_ascii=False)],
        )
    return {}


def edits_of(topic: str, message_id: str) -> list[Json]:
    """Reads only one page, so that a report in a busy chat takes bounded work."""
    page = broker.call("GET", f"/messages/{quote(topic, safe='')}?after={message_id}&amends_upto={message_id}&without_quiet=true&limit=1000")
    return [one for one in page["messages"] if one.get("edits") == message_id][-EDITS_MAX:]
