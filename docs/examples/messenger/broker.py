"""Access to the broker: tokens, and its HTTP API."""

import itertools
import json
import os
import random
import time
import urllib.error
import urllib.request
from pathlib import Path
from typing import Any
from urllib.parse import quote

import jwt

API = os.environ.get("BROKER_API", "http://127.0.0.1:9883").split(",")
API_KEY = Path(os.environ.get("API_KEY", "api.key"))
KEY = Path(os.environ.get("TOKEN_KEY", "token.key")).read_text().strip()

# At most `auth.jwt_lifetime_max`.
TOKEN_S = 3600
# Longer than a membership change waits for a failed node.
RETRY_S = 30
# The API key must not go to a proxy that the environment names.
DIRECT = urllib.request.build_opener(urllib.request.ProxyHandler({}))
Json = dict[str, Any]


class Refused(Exception):
    """An error that a retry does not cure. `status` is that of the HTTP response."""

    def __init__(self, why: str, status: int | None = None):
        super().__init__(why)
        self.status = status


def token(user: str, client: str, issued_s: int) -> str:
    """The MQTT password of one client. Its permissions come from memberships, and a revocation applies to it by `iat`."""
    return jwt.encode({"sub": user, "client": client, "aud": "messenger", "iat": issued_s, "exp": issued_s + TOKEN_S}, KEY, "HS256")


def chats_of(user: str) -> dict[str, Json]:
    """The user's memberships by the id of their chat. The broker has the only record of them."""
    found = memberships(f"/users/{user}/memberships?limit=1000")
    return {one["filter"].removeprefix("chat/"): one for one in found if one["filter"].startswith("chat/")}


def members_of(topic: str) -> set[str]:
    return {one["user"] for one in memberships(f"/memberships?limit=1000&filter={quote(topic, safe='')}")}


def memberships(path: str) -> list[Json]:
    """Reads all pages of a list."""
    found, after = [], ""
    while after is not None:
        page = call("GET", path + (after and f"&after={quote(after, safe='')}"))
        found += page["memberships"]
        after = page["next"]
    return found


def message(topic: str, message_id: str) -> Json | None:
    """A message without its edits, or None if the chat has no such message."""
    try:
        found: Json = call("GET", f"/messages/{quote(topic, safe='')}/{quote(message_id, safe='')}")
    except Refused as refusal:
        if refusal.status in (400, 404):
            return None
        raise
    return found


def call(method: str, path: str, body: Json | None = None) -> Any:
    """Sends a request to one node after the other, until one succeeds."""
    until = time.monotonic() + RETRY_S
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {API_KEY.read_text().strip()}"}
    for node in itertools.cycle(random.sample(API, len(API))):
        request = urllib.request.Request(f"{node}/api/v1{path}", json.dumps(body).encode() if body else None, headers, method=method)
        try:
            with DIRECT.open(request, timeout=RETRY_S / 2) as response:
                return json.loads(response.read() or b"{}")
        except urllib.error.HTTPError as refusal:
            error = refusal.read().decode()
            if refusal.code < 500:
                raise Refused(f"{method} {path}: {error}", refusal.code) from refusal
        except OSError as gone:
            error = str(gone)
        if time.monotonic() > until:
            raise TimeoutError(f"{method} {path}: {error}")
        time.sleep(0.1)
