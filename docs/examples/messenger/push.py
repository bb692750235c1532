"""Turns the broker's push events into notifications. A sink of the broker posts the events here, and repeats a request that fails.

This program answers as soon as the notifications are queued, so the push service cannot hold up the sink.

python push.py
"""

import contextlib
import os
import threading
import time
from pathlib import Path
from sqlite3 import Connection

import broker
import database
import notifications
import waitress
from broker import Json
from flask import Flask, abort, request
from permissions import has_blocked
from standardwebhooks import Webhook, WebhookVerificationError

WEBHOOK = Webhook(Path(os.environ.get("WEBHOOK_KEY", "webhook.key")).read_text().strip())
NO_PREVIEW = "New message"

app = Flask(__name__, static_folder=None)
app.config["MAX_CONTENT_LENGTH"] = 4 << 20


@app.post("/")
def receive() -> tuple[str, int]:
    try:
        batch = WEBHOOK.verify(request.get_data(), dict(request.headers))
    except (WebhookVerificationError, ValueError):
        abort(401)
    with contextlib.closing(database.connect()) as db:
        for event in batch:
            if event["subject"].startswith("$events/withdrawn/"):
                withdraw(db, event["data"])
            else:
                announce(db, event["data"])
    return "", 204


def announce(db: Connection, event: Json) -> None:
    topic = event["topic"]
    group = db.execute("SELECT name FROM groups WHERE id = ?", [topic.removeprefix("chat/")]).fetchone()
    chosen = {user: message for user in event["users"] if (message := choose(db, event, user))}
    with db:
        for user, (message_id, sender, text) in chosen.items():
            name = sender or "Messenger"
            # A phone shows only the newest notification of each collapse id, so a repeated one does no harm.
            content = {"collapse_id": topic, "id": message_id, "title": group["name"] if group else name, "body": f"{name}: {text}"}
            notifications.add(db, user, topic, content, sender)
        # The two kinds of events have different topics, so a withdrawal can overtake its push event. So can the deletion of an account.
        db.execute("DELETE FROM notifications WHERE message IN (SELECT message FROM withdrawn) OR sender IN (SELECT name FROM deleted_users)")


def choose(db: Connection, event: Json, user: str) -> tuple[str, str | None, str] | None:
    """Returns the id, the sender and the preview of the event's newest message that the user wants to hear of."""
    if is_wanted(db, user, event["sender"]):
        return event["id"], event["sender"], event.get("payload", NO_PREVIEW) + ("…" if event.get("truncated") else "")
    friends = [(message_id, sender) for sender, message_id in event.get("senders", {}).items() if sender != user and is_wanted(db, user, sender)]
    # The event does not name every sender, so a friend may be among the others.
    if not friends and event.get("more_senders"):
        friends = [(event["id"], None)]
    # The mention of a blocked user must not break through a mute.
    if friends and user in event.get("mentions", {}) and has_muted(user, event["topic"]):
        friends = [(message_id, sender) for message_id, sender in friends if sender and mentions(event["topic"], message_id, user)]
    # The event has only the text of its newest message.
    return (*max(friends), NO_PREVIEW) if friends else None


def is_wanted(db: Connection, user: str, sender: str | None) -> bool:
    return not has_blocked(db, user, sender) and not db.execute("SELECT 1 FROM deleted_users WHERE name = ?", [sender]).fetchone()


def has_muted(user: str, topic: str) -> bool:
    """The chat has just had a message, so it is near the top of the list."""
    rows = broker.call("GET", f"/users/{user}/chats?limit=20&count_max=1")["chats"]
    return any(row["topic"] == topic and (row["muted_until_ms"] or 0) > time.time() * 1000 for row in rows)


def mentions(topic: str, message_id: str, user: str) -> bool:
    return ["magpie-mention", user] in (broker.message(topic, message_id) or {}).get("user_properties", [])


def withdraw(db: Connection, event: Json) -> None:
    """A message was deleted after its push event."""
    with db:
        db.execute("INSERT OR IGNORE INTO withdrawn VALUES (?, ?)", [event["id"], time.time()])
        db.execute("DELETE FROM notifications WHERE message = ?", [event["id"]])
        for user in event["users"]:
            notifications.withdraw(db, user, event["topic"], event["id"])


if __name__ == "__main__":
    threading.Thread(target=notifications.run, daemon=True).start()
    waitress.serve(app, listen=os.environ.get("PUSH_LISTEN", "127.0.0.1:8001"), threads=16)
