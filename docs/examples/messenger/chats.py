"""Chats and their members. The topic is chat/42 for a group, and chat/anna:ben for a one-to-one chat."""

import hmac
import json
import secrets
import time
from urllib.parse import quote

import broker
import jobs
import limits
import permissions
from broker import Json
from flask import Blueprint, abort, current_app
from web import db, field, given, me, require_users

routes = Blueprint("chats", __name__)


@routes.get("/api/names")
def group_names() -> Json:
    mine = db().execute("SELECT id, name FROM groups WHERE id IN (SELECT value FROM json_each(?))", [json.dumps(list(broker.chats_of(me())))])
    return {f"chat/{group['id']}": group["name"] for group in mine}


@routes.post("/api/chats")
def begin_chat() -> Json:
    """Creates a group, or for the name @USER a one-to-one chat. Both users get the same topic, whichever of them begins."""
    users, name = [me()], field("name", 100)
    if name.startswith("@"):
        users = sorted([*users, name[1:]])
        chat = ":".join(users)
    else:
        limits.GROUPS.take(me())
        # A retry has the same key. A counter would repeat after a restore of the database, and lead into an existing group.
        seed = json.dumps(["group", me(), name, given("key") or secrets.token_hex()])
        chat = str(int.from_bytes(hmac.digest(broker.KEY.encode(), seed.encode(), "sha256")) % 2**53)
        if permissions.history(db(), me(), chat) != "all":
            abort(409, "you have left this group")
        with db():
            db().execute("INSERT OR IGNORE INTO groups VALUES (?, ?)", [chat, name])
    join(chat, set(users))
    return {"id": chat}


@routes.post("/api/chats/<int:group>/members")
def add_members(group: int) -> Json:
    require_member(str(group))
    names = given("names")
    if not isinstance(names, list) or not 0 < len(names) <= 1000 or not all(isinstance(name, str) for name in names):
        abort(400, "names: a list of 1 to 1,000 users")
    join(str(group), set(names))
    return {}


@routes.delete("/api/chats/<chat>/members/me")
def leave(chat: str) -> Json:
    """A user stays a member of a one-to-one chat while the other has an account, or that user's messages would reach nobody."""
    user, pair = me(), permissions.pair_of(chat)
    if chat in broker.chats_of(user):
        if pair and all(permissions.has_account(db(), one) for one in pair):
            clear_and_hide(user, chat)
            return {}
        with db():
            db().execute("INSERT OR IGNORE INTO departures VALUES (?, ?)", [user, chat])
    remove(chat, {user})
    return {}


def clear_and_hide(user: str, chat: str) -> None:
    """The user's devices leave a `deleted` chat out of the list while it has no message."""
    topic = quote(f"chat/{chat}", safe="")
    upto = broker.call("GET", f"/messages/{topic}?limit=1")["upto"]
    broker.call("PUT", f"/users/{user}/chats/{topic}", {"clear": upto, "private": json.dumps({"deleted": True})})


def remove(chat: str, users: set[str]) -> None:
    broker.call("POST", "/memberships", {"remove": [{"user": user, "filter": f"chat/{chat}"} for user in users]})


def require_member(chat: str) -> None:
    if chat not in broker.chats_of(me()):
        abort(404, "there is no such chat")


def join(chat: str, users: set[str]) -> None:
    """One request subscribes all devices of the users, and grants their permissions. Existing members stay as they are."""
    inviter = me()
    require_users(users)
    limits.INVITATIONS.take(inviter, len(users - {inviter}))
    data = json.dumps({"added_by": inviter})
    for user in users - {inviter}:
        if permissions.has_blocked(db(), user, inviter):
            abort(403, f"you cannot add {user} to a chat")
        added = [other for other, membership in broker.chats_of(user).items() if membership.get("data") == data and other != chat]
        if len(added) >= limits.INVITATIONS_OF_ONE_USER_MAX:
            abort(409, f"you have added {user} to too many chats: ask another member to do it")
    granted = {user: options for user in users if (options := permissions.options(db(), user, chat))}
    common = {"filter": f"chat/{chat}", "if": "absent", "data": data}
    memberships = [{"user": user, "history": permissions.history(db(), user, chat), **common, **options} for user, options in granted.items()]
    # If this process dies, or the broker does not respond, the job runs after the request has ended.
    with db():
        db().execute("INSERT OR IGNORE INTO pairs SELECT ?1 WHERE instr(?1, ':')", [chat])
        jobs.add(db(), jobs.finish_join, chat, json.dumps(granted), due=time.time() + 2 * broker.RETRY_S)
    result = broker.call("POST", "/memberships", {"add": memberships})
    with db():
        jobs.add(db(), jobs.finish_join, chat, json.dumps(granted))
    if result["warning"]:
        current_app.logger.warning("%s", result["warning"])
    for one in result["refused"]:
        current_app.logger.warning("%s cannot join chat/%s: %s", one["user"], chat, one["error"])
        # A one-to-one chat needs both of its users.
        if permissions.pair_of(chat):
            remove(chat, users)
        abort(409, f"{one['user']} cannot join any more chats")
