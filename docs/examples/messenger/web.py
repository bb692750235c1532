"""What every route needs: the database, the fields of the request, and the user."""

import json
import sqlite3
from typing import Any

import database
from flask import abort, g, request, session


def db() -> sqlite3.Connection:
    if "database" not in g:
        g.database = database.connect()
    connection: sqlite3.Connection = g.database
    return connection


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
    """The user of the request's login."""
    if "login" not in session:
        abort(401, "log in first")
    return user_of(session["login"])


def user_of(login: str) -> str:
    """The status 410 tells a device that its login was ended, so that it deletes its copy of the chats."""
    found = db().execute("SELECT user FROM logins WHERE id = ?", [login]).fetchone()
    if not found:
        abort(410, "this device has been logged out")
    return str(found["user"])


def require_users(names: set[str]) -> None:
    known = db().execute("SELECT name FROM users WHERE name IN (SELECT value FROM json_each(?))", [json.dumps(list(names))])
    if unknown := names - {user["name"] for user in known}:
        abort(404, f"there is nobody called {min(unknown)}")
