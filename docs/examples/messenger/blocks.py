"""Each user's list of blocked users. permissions.py, chats.py, push.py and the page apply it."""

import jobs
import limits
from broker import Json
from flask import Blueprint, abort
from web import db, me, require_users

routes = Blueprint("blocks", __name__)


@routes.get("/api/blocks")
def list_blocks() -> Json:
    return {"blocked": [row["blocked"] for row in db().execute("SELECT blocked FROM blocks WHERE user = ? ORDER BY blocked", [me()])]}


@routes.put("/api/blocks/<other>")
def block(other: str) -> Json:
    user = me()
    require_users({other})
    if other == user:
        abort(400, "you cannot block yourself")
    limits.BLOCKS.take(user)
    with db():
        db().execute("INSERT OR IGNORE INTO blocks VALUES (?, ?)", [user, other])
        if len(list_blocks()["blocked"]) > limits.BLOCKS_MAX:
            abort(409, "you have blocked too many users")
        db().execute("DELETE FROM notifications WHERE sender = ? AND address IN (SELECT address FROM push_addresses WHERE user = ?)", [other, user])
        jobs.add(db(), jobs.apply_block, user, other)
    return {}


@routes.delete("/api/blocks/<other>")
def unblock(other: str) -> Json:
    user = me()
    limits.BLOCKS.take(user)
    with db():
        if db().execute("DELETE FROM blocks WHERE user = ? AND blocked = ?", [user, other]).rowcount:
            jobs.add(db(), jobs.apply_block, user, other)
    return {}
