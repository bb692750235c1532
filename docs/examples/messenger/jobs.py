"""The changes at the broker that must follow a change in the database.

A route stores a job in the same transaction as its own change, and the job is deleted only after it has succeeded. So a crash
cannot leave a change half done. A job may run twice, and therefore reads the current state from the database. Only one thread
may run the jobs, or an older state could overwrite a newer one.
"""

import contextlib
import json
import logging
import secrets
import time
from collections.abc import Callable
from sqlite3 import Connection

import broker
import database
import permissions

RETRY_S = 10

log = logging.getLogger(__name__)


def revoke_tokens(_db: Connection, user: str) -> None:
    """Disconnects the user's devices. The revocation outlasts their tokens, even if the clocks differ."""
    broker.call("DELETE", f"/users/{user}/tokens?for_s={2 * broker.TOKEN_S}")


def erase_user(db: Connection, user: str) -> None:
    """The tokens go first, because an erasure does not cover later messages."""
    revoke_tokens(db, user)
    broker.call("DELETE", f"/users/{user}/data?messages=true")


def update_membership(db: Connection, user: str, chat: str) -> None:
    """`present` keeps the other options, and does not add a user who has left the chat."""
    membership = {"user": user, "filter": f"chat/{chat}"}
    if options := permissions.options(db, user, chat):
        broker.call("POST", "/memberships", {"add": [{**membership, **options, "if": "present"}]})
    else:
        broker.call("POST", "/memberships", {"remove": [membership]})


def finish_join(db: Connection, chat: str, granted: str) -> None:
    """A user may have been blocked, silenced or deleted during the join. That job found no membership to change."""
    for user, options in json.loads(granted).items():
        if options != permissions.options(db, user, chat):
            update_membership(db, user, chat)


def apply_block(db: Connection, user: str, other: str) -> None:
    """Closes or opens the chat of the two users, and makes the user's devices fetch the list of blocks."""
    for member in (other, user):
        update_membership(db, member, ":".join(sorted([user, other])))
    # This membership carries no messages. Its `data` reaches each device with the chat list, also after a time offline.
    if permissions.has_account(db, user):
        broker.call("PUT", f"/users/{user}/memberships/blocks%2F{user}", {"history": "none", "data": secrets.token_hex(8)})


def delete_message(_db: Connection, chat: str, message_id: str) -> None:
    broker.call("POST", "/publish", {"topic": f"chat/{chat}", "deletes": message_id})


Job = Callable[..., None]
JOBS: dict[str, Job] = {job.__name__: job for job in (revoke_tokens, erase_user, update_membership, finish_join, apply_block, delete_message)}


def add(db: Connection, job: Job, *arguments: str, due: float = 0) -> None:
    """Replaces an equal job, so a user who repeats a request cannot fill the queue. The caller commits."""
    db.execute("INSERT OR REPLACE INTO jobs (name, arguments, due) VALUES (?, ?, ?)", [job.__name__, json.dumps(arguments), due])


def run() -> None:
    while True:
        try:
            with contextlib.closing(database.connect()) as db:
                while True:
                    run_due(db)
                    time.sleep(0.2)
        except Exception:
            log.exception("cannot run the jobs")
            time.sleep(1)


def run_due(db: Connection) -> None:
    for job in db.execute("SELECT * FROM jobs WHERE due <= ? ORDER BY number", [time.time()]).fetchall():
        try:
            JOBS[job["name"]](db, *json.loads(job["arguments"]))
        except (broker.Refused, TimeoutError) as error:
            log.error("%s will be retried: %s", job["name"], error)
            with db:
                db.execute("UPDATE jobs SET due = ? WHERE number = ?", [time.time() + RETRY_S, job["number"]])
        else:
            with db:
                db.execute("DELETE FROM jobs WHERE number = ?", [job["number"]])
