"""The service: it logs users in, issues tokens to their devices, and manages members.

python service.py
"""

import json
import os
import re
import secrets
import sqlite3
from pathlib import Path
from typing import Any
from urllib.parse import quote

import broker
import database
import limits
import waitress
from flask import Flask, Response, abort, g, render_template, request, send_file, session
from werkzeug.exceptions import HTTPException
from werkzeug.security import check_password_hash, generate_password_hash

# Where people open the page, and where it finds the nodes or their load balancer, separated by commas.
ORIGIN = os.environ.get("ORIGIN", "http://127.0.0.1:8000")
WEBSOCKET = os.environ.get("BROKER_WEBSOCKET", "ws://127.0.0.1:8083/mqtt")
# page/app.js with all that it imports.
BUNDLE = Path(os.environ.get("BUNDLE", "app.js")).resolve()
PAGE = Path(__file__).resolve().with_name("page")
# The address whose X-Forwarded-For is believed. With HTTPS, every request has passed a proxy.
PROXY = "*" if ORIGIN.startswith("https:") else "127.0.0.1"
BODY_BYTES_MAX = 64 * 1024
TOKEN_S = 3600
NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")
# For names that do not exist, so that an answer does not tell whether one does.
NO_PASSWORD = generate_password_hash(secrets.token_hex())
Json = dict[str, Any]

app = Flask(__name__, static_folder=None, template_folder=PAGE)
app.config.update(
    SECRET_KEY=Path(os.environ.get("SESSION_KEY", "session.key")).read_text().strip(),
    SESSION_COOKIE_SAMESITE="Strict",
    SESSION_COOKIE_SECURE=ORIGIN.startswith("https:"),
)


def db() -> sqlite3.Connection:
    if "database" not in g:
        g.database = database.connect()
    connection: sqlite3.Connection = g.database
    return connection


@app.teardown_appcontext
def close(_error: BaseException | None) -> None:
    if "database" in g:
        g.pop("database").close()


@app.errorhandler(HTTPException)
def refuse(error: HTTPException) -> tuple[Json, int]:
    return {"error": error.description}, error.code or 500


@app.errorhandler(broker.Refused)
@app.errorhandler(TimeoutError)
def not_done(error: Exception) -> tuple[Json, int]:
    """The client can only retry, so the reason goes to the log."""
    app.logger.error("%s", error)
    return {"error": "this does not work at the moment: try again"}, 503


@app.before_request
def limit_requests() -> None:
    """Each route counts separately: strangers can make a page ask for names, and it still needs tokens."""
    if request.path.startswith("/api/"):
        limits.REQUESTS.take(f"{request.endpoint} {session.get('user') or limits.address()}")


def given(name: str) -> Any:
    """A field of the request's body, which has to be JSON: no form of another page can send that."""
    body = request.get_json()
    if not isinstance(body, dict):
        abort(400, "no JSON object")
    try:
        json.dumps(body, ensure_ascii=False).encode()
    except UnicodeEncodeError:
        abort(400, "half a character: JSON can have one, but no text")
    return body.get(name)


def field(name: str, length: int) -> str:
    value = given(name)
    if not isinstance(value, str) or not 0 < len(value.strip()) <= length:
        abort(400, f"{name}: 1 to {length} characters")
    return value.strip()


def me() -> str:
    return str(session.get("user") or abort(401, "log in first"))


def my_chats() -> list[str]:
    """The ids of the user's chats. The memberships at the broker are the only record of them."""
    found, after = [], ""
    while after is not None:
        page = broker.call("GET", f"/users/{me()}/memberships?limit=1000" + (after and f"&after={quote(after, safe='')}"))
        found += [one["filter"].removeprefix("chat/") for one in page["memberships"]]
        after = page["next"]
    return found


def require_member(chat: str) -> None:
    if chat not in my_chats():
        abort(404, "there is no such chat")


# Login and devices


def begin_session(name: str) -> Json:
    session.clear()
    session["user"], session.permanent = name, True
    return {"user": name}


@app.post("/api/users")
def sign_up() -> Json:
    name, password = field("name", 32), field("password", 200)
    if not NAME.fullmatch(name):
        abort(400, "a name has small letters, digits, - and _")
    if len(password) < 8:
        abort(400, "a password has at least 8 characters")
    # After a restore, the broker may know users that the database lacks. A stranger must not inherit their chats.
    if broker.call("GET", f"/users/{name}/memberships?limit=1")["memberships"]:
        abort(409, f"somebody else is {name}")
    limits.PASSWORDS.take(limits.address())
    try:
        with db():
            db().execute("INSERT INTO users VALUES (?, ?)", [name, generate_password_hash(password)])
            limits.SIGN_UPS.take(limits.address())
    except sqlite3.IntegrityError:
        abort(409, f"somebody else is {name}")
    return begin_session(name)


@app.post("/api/login")
def log_in() -> Json:
    name, password = field("name", 32), field("password", 200)
    limits.PASSWORDS.take(limits.address())
    user = db().execute("SELECT password FROM users WHERE name = ?", [name]).fetchone()
    if not check_password_hash(user["password"] if user else NO_PASSWORD, password) or not user:
        abort(403, "wrong name or password")
    return begin_session(name)


@app.post("/api/logout")
def log_out() -> Json:
    """A phone sends its push address, so that it gets no more notifications."""
    with db():
        db().execute("DELETE FROM phones WHERE address = ? AND user = ?", [str(given("address")), session.get("user")])
    session.clear()
    return {}


@app.post("/api/token")
def token() -> Json:
    """Returns a device's credentials for the broker. The device keeps its client id, or gets one if it has none of this user."""
    user, client = me(), str(given("client"))
    if not re.fullmatch(user + "-[0-9a-f]{16}", client):
        client = f"{user}-{secrets.token_hex(8)}"
    return {"user": user, "client": client, "token": broker.token(user, client, TOKEN_S)}


@app.put("/api/push")
def set_push() -> Json:
    """Registers a phone's address at the push service, and takes it from any previous user of the phone."""
    with db():
        db().execute("INSERT OR REPLACE INTO phones VALUES (?, ?)", [field("address", 4096), me()])
        oldest = "SELECT rowid FROM phones WHERE user = ? ORDER BY rowid DESC LIMIT -1 OFFSET ?"
        db().execute(f"DELETE FROM phones WHERE rowid IN ({oldest})", [me(), limits.PHONES_MAX])
    return {}


# Chats: the topic is chat/42 for a group, and chat/anna:ben for a one-to-one chat.


@app.get("/api/names")
def group_names() -> Json:
    mine = db().execute("SELECT id, name FROM groups WHERE id IN (SELECT value FROM json_each(?))", [json.dumps(my_chats())])
    return {f"chat/{group['id']}": group["name"] for group in mine}


@app.post("/api/chats")
def begin_chat() -> Json:
    """Creates a group, or for the name @USER a one-to-one chat. Both users get the same topic, whichever of them begins."""
    users, name = [me()], field("name", 100)
    if name.startswith("@"):
        users = sorted([*users, name[1:]])
        chat = ":".join(users)
    else:
        limits.GROUPS.take(me())
        # A counter would repeat after a restore of the database, and lead into an existing group.
        chat = str(secrets.randbits(53))
        with db():
            db().execute("INSERT INTO groups VALUES (?, ?)", [chat, name])
    join(chat, users)
    return {"id": chat}


@app.post("/api/chats/<int:group>/members")
def add_members(group: int) -> Json:
    require_member(str(group))
    names = given("names")
    if not isinstance(names, list) or not 0 < len(names) <= 1000 or not all(isinstance(name, str) for name in names):
        abort(400, "names: a list of 1 to 1,000 users")
    join(str(group), names)
    return {}


def join(chat: str, users: list[str]) -> None:
    """One request subscribes all devices of the users, and grants their permissions."""
    known = {row["name"] for row in db().execute("SELECT name FROM users WHERE name IN (SELECT value FROM json_each(?))", [json.dumps(users)])}
    if unknown := set(users) - known:
        abort(404, f"there is nobody called {min(unknown)}")
    count_invitations(chat, known)
    options = {"filter": f"chat/{chat}", "publish": True, "history": "all", "receipts": True}
    result = broker.call("POST", "/memberships", {"add": [{"user": user, **options} for user in known]})
    if result["warning"]:
        app.logger.warning("%s", result["warning"])
    for one in result["refused"]:
        abort(409, f"{one['user']}: {one['error']}")


def count_invitations(chat: str, users: set[str]) -> None:
    """An invitation counts until its user leaves the chat. A refusal rolls the transaction back."""
    with db():
        db().executemany("INSERT OR IGNORE INTO invitations VALUES (?, ?, ?)", [(user, chat, me()) for user in users])
        counts = dict(db().execute("SELECT user, count(*) FROM invitations WHERE inviter = ? GROUP BY user", [me()]).fetchall())
        if sum(counts.values()) > limits.INVITATIONS_MAX:
            abort(409, "you have added too many members: ask another member to add these")
        for user in users - {me()}:
            if counts.get(user, 0) > limits.INVITATIONS_OF_ONE_USER_MAX:
                abort(409, f"you have added {user} to too many chats: ask another member to do it")


@app.delete("/api/chats/<chat>/members/me")
def leave(chat: str) -> Json:
    broker.call("POST", "/memberships", {"remove": [{"user": me(), "filter": f"chat/{chat}"}]})
    with db():
        db().execute("DELETE FROM invitations WHERE user = ? AND chat = ?", [me(), chat])
    return {}


# The page


@app.get("/")
def page() -> Response:
    policy = f"default-src 'self'; connect-src 'self' {WEBSOCKET.replace(',', ' ')}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    return Response(render_template("index.html", brokers=WEBSOCKET), headers={"Content-Security-Policy": policy, "Cache-Control": "no-cache"})


@app.get("/<any('app.js', 'icon.svg', 'offline.js', 'style.css'):name>")
def asset(name: str) -> Response:
    return send_file(BUNDLE if name == "app.js" else PAGE / name)


if __name__ == "__main__":
    waitress.serve(
        app,
        listen=os.environ.get("LISTEN", "127.0.0.1:8000"),
        threads=16,
        max_request_body_size=BODY_BYTES_MAX,
        trusted_proxy=PROXY,
        trusted_proxy_headers={"x-forwarded-for"},
    )
