"""Accounts, the logins of their devices, and tokens."""

import re
import secrets
import sqlite3
import time

import broker
import jobs
import limits
from broker import Json
from flask import Blueprint, abort, session
from web import db, field, given, me, user_of
from werkzeug.security import check_password_hash, generate_password_hash

NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,31}")
# For names that do not exist, so that an answer does not tell whether one does.
NO_PASSWORD = generate_password_hash(secrets.token_hex())

routes = Blueprint("accounts", __name__)


@routes.post("/api/users")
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
            if db().execute("SELECT 1 FROM deleted_users WHERE name = ?", [name]).fetchone():
                abort(409, f"somebody else was {name}")
            limits.SIGN_UPS.take(limits.address())
    except sqlite3.IntegrityError:
        abort(409, f"somebody else is {name}")
    return begin_login(name)


@routes.post("/api/login")
def log_in() -> Json:
    name = field("name", 32)
    require_password(name, "wrong name or password")
    return begin_login(name)


def require_password(name: str, refusal: str) -> None:
    password = field("password", 200)
    limits.PASSWORDS.take(limits.address())
    user = db().execute("SELECT password FROM users WHERE name = ?", [name]).fetchone()
    if not check_password_hash(user["password"] if user else NO_PASSWORD, password) or not user:
        abort(403, refusal)


def begin_login(name: str) -> Json:
    """The cookie names a row of the database, so that another device can end the login. After its cookie has expired, a device names its previous login."""
    login = secrets.token_hex(16)
    with db():
        db().execute("DELETE FROM logins WHERE id IN (?, ?)", [session.get("login"), str(given("previous"))])
        db().execute("INSERT INTO logins VALUES (?, ?)", [login, name])
        oldest = "SELECT id FROM logins WHERE user = ? ORDER BY rowid DESC LIMIT -1 OFFSET ?"
        db().execute(f"DELETE FROM logins WHERE id IN ({oldest})", [name, limits.LOGINS_MAX])
    session.update(user=name, login=login)
    session.permanent = True
    return {"user": name, "login": login}


@routes.get("/api/logins/<login>")
def check_login(login: str) -> Json:
    """Tells a device whose cookie has expired whether it must delete its copy of the chats. Without the cookie's signature, the id gives no access."""
    user_of(login)
    return {}


@routes.post("/api/token")
def token() -> Json:
    """Returns a device's credentials for the broker. The device keeps its client id, or gets one if it has none of this user."""
    # The time is taken before the login is checked, so a revocation that follows the check covers this token.
    issued_s = int(time.time())
    user, client = me(), str(given("client"))
    if not re.fullmatch(user + "-[0-9a-f]{16}", client):
        client = f"{user}-{secrets.token_hex(8)}"
    with db():
        db().execute(
            "INSERT OR REPLACE INTO clients SELECT ?, name, (SELECT id FROM logins WHERE id = ?) FROM users WHERE name = ?",
            [client, session["login"], user],
        )
        oldest = "SELECT id FROM clients WHERE user = ? ORDER BY rowid DESC LIMIT -1 OFFSET ?"
        db().execute(f"DELETE FROM clients WHERE id IN ({oldest})", [user, limits.CLIENTS_MAX])
    return {"user": user, "client": client, "token": broker.token(user, client, issued_s)}


@routes.post("/api/logout")
def log_out() -> Json:
    """The login's push addresses, tokens and sessions end with it."""
    with db():
        for login in db().execute("DELETE FROM logins WHERE id = ? RETURNING user", [session.get("login")]).fetchall():
            jobs.add(db(), jobs.log_out, login["user"])
    session.clear()
    return {}


@routes.delete("/api/logins/others")
def log_out_others() -> Json:
    """The revocation disconnects all of the user's devices, and only this one gets a new token."""
    user = me()
    with db():
        db().execute("DELETE FROM logins WHERE user = ? AND id != ?", [user, session["login"]])
        jobs.add(db(), jobs.log_out, user)
    return {}


@routes.get("/api/logins/others")
def check_others() -> Json:
    return {"are_ending": jobs.is_pending(db(), jobs.log_out, me())}


@routes.delete("/api/users/me")
def delete_my_account() -> Json:
    user = me()
    require_password(user, "wrong password")
    with db():
        delete_account(db(), user)
    return {}


def delete_account(database: sqlite3.Connection, user: str) -> None:
    """The user's logins, client ids, push addresses and blocks are deleted with the user's row. The caller commits."""
    database.execute("DELETE FROM users WHERE name = ?", [user])
    database.execute("INSERT OR IGNORE INTO deleted_users VALUES (?)", [user])
    database.execute("DELETE FROM notifications WHERE sender = ?", [user])
    jobs.add(database, jobs.erase_user, user)
