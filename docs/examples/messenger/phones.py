"""The routes for push notifications: a phone registers its address, and a device reports that the user has read something."""

import limits
import notifications
from broker import Json
from flask import Blueprint, session
from web import db, field, me

# A device reports at most once a second, and its read marker needs a moment to reach the broker.
RECOUNT_AFTER_S = 2

routes = Blueprint("phones", __name__)


@routes.put("/api/push")
def set_push() -> Json:
    """Registers a phone's address at the push service, and takes it from any previous user of the phone."""
    user, address = me(), field("address", 4096)
    with db():
        db().execute("DELETE FROM push_addresses WHERE address = ? AND login != ?", [address, session["login"]])
        db().execute("INSERT OR IGNORE INTO push_addresses (address, user, login) VALUES (?, ?, ?)", [address, user, session["login"]])
        oldest = "SELECT rowid FROM push_addresses WHERE user = ? ORDER BY rowid DESC LIMIT -1 OFFSET ?"
        db().execute(f"DELETE FROM push_addresses WHERE rowid IN ({oldest})", [user, limits.PHONES_MAX])
    return {}


@routes.post("/api/badge")
def recount_badge() -> Json:
    """The broker has no event for a read marker, so the device calls this route. The number itself comes from the broker."""
    with db():
        notifications.add(db(), me(), "badge", {}, delay_s=RECOUNT_AFTER_S)
    return {}
