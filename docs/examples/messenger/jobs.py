"""The changes at the broker that must follow a change in the database.

A route stores a job in the same transaction as its own change, and the job is deleted only after it has succeeded. So a crash
cannot leave a change half done. A job may run twice, and therefore reads the current state from the database. Only one thread
may run the jobs, or an older state could overwrite a newer one.
"""

import contextlib
import json
import logging
import math
import secrets
import time
from collections.abc import Callable
from sqlite3 import Connection

import broker
import database
import notifications
import permissions

RETRY_S = 10
# These statuses say that the request itself is wrong. Others, as for an unknown API key, end when the operator corrects the broker.
FINAL_STATUSES = (400, 404, 413)

log = logging.getLogger(__name__)


def revoke_tokens(user: str) -> None:
    """Disconnects the user's devices. The broker keeps the revocation until their tokens have expired."""
    broker.call("DELETE", f"/users/{user}/tokens")


def log_out(db: Connection, user: str) -> None:
    """Deletes the sessions of ended logins, which count towards the user's limit. The tokens go first, or a device could begin a new session."""
    clients = db.execute("SELECT id FROM clients WHERE user = ? AND login IS NULL", [user]).fetchall()
    revoke_tokens(user)
    for client in clients:
        try:
            broker.call("DELETE", f"/sessions/{client['id']}")
        except broker.Refused as refusal:
            if refusal.status != 404:
                raise
        with db:
            db.execute("DELETE FROM clients WHERE id = ? AND login IS NULL", [client["id"]])


def erase_user(db: Connection, user: str) -> None:
    """The tokens go first, because an erasure does not cover later messages. The next job holds the user's chats, which the broker will forget."""
    revoke_tokens(user)
    chats = broker.chats_of(user)
    with db:
        # Nobody would get further messages in the user's one-to-one chats, so these are closed.
        for chat in chats:
            for other in set(permissions.pair_of(chat)) - {user}:
                add(db, update_membership, other, chat)
        add(db, finish_erasure, user, *(f"chat/{chat}" for chat in chats))


def finish_erasure(db: Connection, user: str, *topics: str) -> None:
    """The broker withdraws nothing for an erased user. The notifications follow the erasure, so that their badges omit the user's messages."""
    broker.call("DELETE", f"/users/{user}/data?messages=true")
    sent = db.execute("SELECT DISTINCT user, topic, message FROM sent JOIN push_addresses USING (address) WHERE sender = ?", [user]).fetchall()
    # The user may have left a chat after writing in it.
    members = {member for topic in {*topics, *(one["topic"] for one in sent)} for member in broker.members_of(topic)}
    with db:
        for one in sent:
            notifications.withdraw(db, one["user"], one["topic"], one["message"])
        for member in members:
            notifications.add(db, member, "badge", {})
        db.execute("DELETE FROM sent WHERE sender = ?", [user])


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
JOBS: dict[str, Job] = {job.__name__: job for job in (log_out, erase_user, finish_erasure, update_membership, finish_join, apply_block, delete_message)}


def add(db: Connection, job: Job, *arguments: str, due: float = 0) -> None:
    """Replaces an equal job, so a user who repeats a request cannot fill the queue. The caller commits."""
    db.execute("INSERT OR REPLACE INTO jobs (name, arguments, due) VALUES (?, ?, ?)", [job.__name__, json.dumps(arguments), due])


def is_pending(db: Connection, job: Job, *arguments: str) -> bool:
    return bool(db.execute("SELECT 1 FROM jobs WHERE name = ? AND arguments = ?", [job.__name__, json.dumps(arguments)]).fetchone())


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
    """Runs each job once, including those that are added meanwhile."""
    number = 0
    while job := db.execute("SELECT * FROM jobs WHERE number > ? AND due <= ? ORDER BY number LIMIT 1", [number, time.time()]).fetchone():
        number = job["number"]
        try:
            JOBS[job["name"]](db, *json.loads(job["arguments"]))
        except (broker.Refused, TimeoutError) as error:
            is_final = isinstance(error, broker.Refused) and error.status in FINAL_STATUSES
            log.error("%s %s: %s", job["name"], "has failed, and waits for `moderate.py retry`" if is_final else "will be retried", error)
            with db:
                db.execute("UPDATE jobs SET due = ?, error = ? WHERE number = ?", [math.inf if is_final else time.time() + RETRY_S, str(error), number])
        else:
            with db:
                db.execute("DELETE FROM jobs WHERE number = ?", [number])
