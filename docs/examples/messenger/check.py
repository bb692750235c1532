"""Checks each message of a device before the broker publishes it.

Every chat waits for this program, so it shares neither a port nor threads with the public service.

python check.py
"""

import os
import secrets
from pathlib import Path

import waitress
from flask import Flask, abort, request

CHECK_KEY = Path(os.environ.get("CHECK_KEY", "check.key")).read_text().strip()
TEXT_MAX = 4000

app = Flask(__name__, static_folder=None)
app.config["MAX_CONTENT_LENGTH"] = 512 * 1024  # The largest packet must fit, escaped as JSON.


@app.post("/check")
def check_message() -> dict[str, str]:
    if not secrets.compare_digest(request.headers.get("Authorization", "").encode(), f"Bearer {CHECK_KEY}".encode()):
        abort(401)
    message = request.get_json()
    is_delete = any(name == "magpie-deletes" for name, _ in message["user_properties"])
    is_text = "payload" in message and (0 if is_delete else 1) <= len(message["payload"]) <= TEXT_MAX
    if not is_text:
        # The page shows only the reasons that begin with "rule: ", because the broker's own are not meant for users.
        return {"result": "deny", "reason": f"rule: a message is a text of 1 to {TEXT_MAX:,} characters"}
    return {"result": "allow"}


if __name__ == "__main__":
    # Each node opens up to `publish_check.concurrency` connections.
    waitress.serve(app, listen=os.environ.get("CHECK_LISTEN", "127.0.0.1:8002"), threads=10, connection_limit=1000)
