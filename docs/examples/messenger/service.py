"""The service: it logs users in, issues tokens to their devices, manages chats, and deletes messages.

python service.py
"""

import json
import os
import re
import secrets
import sqlite3
from pathlib import Path
from urllib.parse import quote

import broker
import database
import waitress
from flask import Flask, Response, abort, g, request, session
from werkzeug.exceptions import HTTPException
from werkzeug.security import check_password_hash, generate_password_hash

# Where people open the page, and where it finds the broker.
ORIGIN = os.environ.get("ORIGIN", "http://127.0.0.1:8000")
WEBSOCKET = os.environ.get("BROKER_WEBSOCKET", "ws://127.0.0.1:8083/mqtt")
HERE = Path(__file__).parent
TOKEN_S = 3600
MEMBERS_SHOWN = 100
NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")
# For names that do not exist, so that an answer does not tell whether one does.
NO_PASSWORD = generate_password_hash(secrets.token_hex())

app = Flask(__name__, static_folder=None)
app.config.update(
    SECRET_KEY=Path(os.environ.get("SESSION_KEY", "session.key")).read_text().strip(),
    SESSION_COOKIE_SAMESITE="Strict",
    SESSION_COOKIE_SECURE=ORIGIN.startswith("https:"),
    MAX_CONTENT_LENGTH=64 * 1024,
)


def db() -> sqlite3.Connection:
    if "database" not in g:
        g.database = database.connect()
    return g.database


@app.teardown_appcontext
def close(_error) -> None:
    if "database" in g:
        g.pop("database").close()


@app.errorhandler(HTTPException)
def refuse(error: HTTPException):
    return {"error": error.description}, error.code


@app.errorhandler(broker.Refused)
@app.errorhandler(TimeoutError)
def not_done(error: Exception):
    """Whoever asked can do nothing about it but ask again, and whoever runs the service finds the reason in its log."""
    app.logger.error("%s", error)
    return {"error": "this does not work at the moment: try again"}, 503


def given(name: str):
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
    return session.get("user") or abort(401, "log in first")


def my_chats() -> list[int]:
    """The user's memberships at the broker are the only record of them."""
    found, after = [], ""
    while after is not None:
        page = broker.call("GET", f"/users/{me()}/memberships?limit=1000" + (after and f"&after={quote(after, safe='')}"))
        found += [int(one["filter"].removeprefix("chat/g/")) for one in page["memberships"]]
        after = page["next"]
    return found


def require_member(chat: int) -> None:
    if chat not in my_chats():
        abort(404, "there is no such chat")


# Logging in


@app.post("/api/users")
def sign_up():
    name, password = field("name", 32), field("password", 200)
    if not NAME.fullmatch(name):
        abort(400, "a name has small letters, digits, - and _")
    if len(password) < 8:
        abort(400, "a password has at least 8 characters")
    try:
        with db():
            db().execute("INSERT INTO users VALUES (?, ?)", [name, generate_password_hash(password)])
    except sqlite3.IntegrityError:
        abort(409, f"somebody else is {name}")
    session["user"] = name
    return {"user": name}


@app.post("/api/login")
def log_in():
    name, password = field("name", 32), field("password", 200)
    user = db().execute("SELECT password FROM users WHERE name = ?", [name]).fetchone()
    if not check_password_hash(user["password"] if user else NO_PASSWORD, password) or not user:
        abort(403, "wrong name or password")
    session.clear()
    session["user"] = name
    return {"user": name}


@app.post("/api/logout")
def log_out():
    """The device gets no messages any more, and is not woken for them."""
    user, client = me(), str(given("client"))
    if db().execute("SELECT 1 FROM devices WHERE client = ? AND user = ?", [client, user]).fetchone():
        try:
            broker.call("DELETE", f"/sessions/{client}")
        except broker.Refused as error:
            if error.status != 404:  # It has never connected.
                raise
        # Last, so that all of it is done again if the broker did not answer.
        with db():
            db().execute("DELETE FROM devices WHERE client = ?", [client])
    session.clear()
    return {}


# Devices


@app.post("/api/token")
def token():
    """What a device needs to connect to the broker. It tells its client id, or gets one if it has none."""
    user, client = me(), str(given("client"))
    if not db().execute("SELECT 1 FROM devices WHERE client = ? AND user = ?", [client, user]).fetchone():
        client = f"{user}-{secrets.token_hex(8)}"
        with db():
            db().execute("INSERT INTO devices (client, user) VALUES (?, ?)", [client, user])
    return {"user": user, "client": client, "token": broker.token(user, client, TOKEN_S), "url": WEBSOCKET}


@app.put("/api/devices/<client>/push")
def set_push(client: str):
    """What the push service of a phone's system knows it by."""
    address = field("address", 4096)
    with db():
        # Somebody else may have used the phone before.
        db().execute("UPDATE devices SET push = NULL WHERE push = ?", [address])
        changed = db().execute("UPDATE devices SET push = ? WHERE client = ? AND user = ?", [address, client, me()])
    return {} if changed.rowcount else abort(404, "there is no such device")


# Chats


@app.get("/api/chats")
def chats():
    mine = db().execute(
        """SELECT id, name, EXISTS (SELECT 1 FROM muted WHERE chat = chats.id AND user = ?) AS muted
           FROM chats WHERE id IN (SELECT value FROM json_each(?)) ORDER BY id""",
        [me(), json.dumps(my_chats())],
    )
    return {"chats": [dict(chat) for chat in mine]}


@app.post("/api/chats")
def begin_chat():
    user, name = me(), field("name", 100)
    with db():
        chat = db().execute("INSERT INTO chats (name) VALUES (?)", [name]).lastrowid
    change_members(add=[membership(user, chat)])
    return {"id": chat}


@app.get("/api/chats/<int:chat>/members")
def members(chat: int):
    require_member(chat)
    page = broker.call("GET", f"/memberships?filter=chat%2Fg%2F{chat}&limit={MEMBERS_SHOWN}")
    names = sorted(one["user"] for one in page["memberships"])
    return {"members": names, "more": page["next"] is not None, "online": broker.call("POST", "/online", {"users": names})["online"]}


@app.post("/api/chats/<int:chat>/members")
def add_members(chat: int):
    require_member(chat)
    names = given("names")
    if not isinstance(names, list) or not 0 < len(names) <= 1000 or not all(isinstance(name, str) for name in names):
        abort(400, "names: a list of 1 to 1,000 users")
    known = {row["name"] for row in db().execute("SELECT name FROM users WHERE name IN (SELECT value FROM json_each(?))", [json.dumps(names)])}
    if unknown := set(names) - known:
        abort(404, f"there is nobody called {min(unknown)}")
    change_members(add=[membership(name, chat) for name in known])
    return {}


@app.delete("/api/chats/<int:chat>/members/me")
def leave(chat: int):
    change_members(remove=[{"user": me(), "filter": f"chat/g/{chat}"}])
    return {}


def membership(user: str, chat: int) -> dict:
    return {"user": user, "filter": f"chat/g/{chat}", "publish": True, "history": "all"}


def change_members(**changes: list[dict]) -> None:
    """One request subscribes or unsubscribes all devices of the users, connected or offline, and changes their permissions."""
    result = broker.call("POST", "/memberships", changes)
    if result["warning"]:
        app.logger.warning("%s", result["warning"])
    # Open pages then reload their list of chats.
    notices = [{"topic": f"chat/u/{one['user']}", "qos": 0} for change in changes.values() for one in change]
    broker.call("POST", "/publish", {"messages": notices})
    for one in result["refused"]:
        abort(409, f"{one['user']}: {one['error']}")


@app.route("/api/chats/<int:chat>/mute", methods=["PUT", "DELETE"])
def mute(chat: int):
    require_member(chat)
    statement = "INSERT OR IGNORE INTO muted VALUES (?, ?)" if request.method == "PUT" else "DELETE FROM muted WHERE chat = ? AND user = ?"
    with db():
        db().execute(statement, [chat, me()])
    return {}


@app.delete("/api/chats/<int:chat>/messages/<message>")
def delete_message(chat: int, message: str):
    require_member(chat)
    path = f"/messages/chat%2Fg%2F{chat}/{quote(message, safe='')}"
    try:
        sender = broker.call("GET", path)["sender"]
    except broker.Refused as error:
        if error.status not in (400, 404):
            raise
        abort(404, "there is no such message")
    if sender != me():
        abort(403, "only its sender can delete a message")
    broker.call("DELETE", path)
    # For open pages. At QoS 0, it is neither stored nor pushed. Users cannot sign up with a colon in their name.
    broker.call("POST", "/publish", {"topic": f"chat/g/{chat}", "qos": 0, "sender": "service:deleted", "payload": message})
    return {}


# The page


@app.get("/")
def page():
    nonce = secrets.token_urlsafe()
    policy = (
        f"default-src 'none'; script-src 'self' 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self' {WEBSOCKET}; "
        "worker-src blob:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    )
    html = (HERE / "chat.html").read_text().replace("NONCE", nonce)
    return Response(html, mimetype="text/html", headers={"Content-Security-Policy": policy, "Cache-Control": "no-store"})


@app.get("/mqtt.js")
def library():
    return Response((HERE / "node_modules/mqtt/dist/mqtt.esm.js").read_text(), mimetype="text/javascript", headers={"Cache-Control": "max-age=3600"})


if __name__ == "__main__":
    print(f"Open {ORIGIN}", flush=True)
    waitress.serve(app, listen=os.environ.get("LISTEN", "127.0.0.1:8000"), threads=16)
