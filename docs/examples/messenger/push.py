"""Notifies phones of messages that their users have not read. A sink of the broker posts the push events here, and repeats a request that fails.

python push.py
"""

import contextlib
import json
import os
import sqlite3
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import database
import waitress
from flask import Flask, abort, request
from standardwebhooks import Webhook, WebhookVerificationError

# Your push service, such as FCM or APNs. Without it, notifications are printed.
PUSH_URL = os.environ.get("PUSH_URL")
WEBHOOK = Webhook(Path(os.environ.get("WEBHOOK_KEY", "webhook.key")).read_text().strip())
# An event may name a thousand phones.
POOL = ThreadPoolExecutor(50)

app = Flask(__name__, static_folder=None)
app.config["MAX_CONTENT_LENGTH"] = 4 << 20


def notify(notification: dict[str, str]) -> bool:
    """Returns False if the push service no longer knows the phone. Raises if a retry may help."""
    if not PUSH_URL:
        print(f"would send {notification}", flush=True)
        return True
    try:
        urllib.request.urlopen(urllib.request.Request(PUSH_URL, json.dumps(notification).encode(), {"Content-Type": "application/json"}), timeout=10).close()
    except urllib.error.HTTPError as error:
        if error.code == 429 or error.code >= 500:
            raise
        app.logger.warning("cannot notify %s: %s", notification["to"], error)
        return error.code not in (404, 410)
    return True


def notifications_for(event: dict[str, Any], db: sqlite3.Connection) -> list[dict[str, str]]:
    phones = db.execute("SELECT address FROM phones WHERE user IN (SELECT value FROM json_each(?))", [json.dumps(event["users"])])
    group = db.execute("SELECT name FROM groups WHERE id = ?", [event["topic"].removeprefix("chat/")]).fetchone()
    preview = event.get("payload", "") + ("…" if event.get("truncated") else "")
    # A phone shows only the newest notification of each collapse id, so a repeated one does no harm.
    content = {"collapse_id": event["topic"], "id": event["id"], "body": f"{event['sender']}: {preview}"}
    return [{"to": phone["address"], "title": group["name"] if group else event["sender"], **content} for phone in phones]


@app.post("/")
def receive() -> tuple[str, int]:
    try:
        batch = WEBHOOK.verify(request.get_data(), dict(request.headers))
    except (WebhookVerificationError, ValueError):
        abort(401)
    with contextlib.closing(database.connect()) as db, db:
        notifications = [one for event in batch for one in notifications_for(event["data"], db)]
        gone = [[one["to"]] for one, is_known in zip(notifications, POOL.map(notify, notifications), strict=True) if not is_known]
        db.executemany("DELETE FROM phones WHERE address = ?", gone)
    return "", 204


if __name__ == "__main__":
    waitress.serve(app, listen=os.environ.get("PUSH_LISTEN", "127.0.0.1:8001"), threads=16)
