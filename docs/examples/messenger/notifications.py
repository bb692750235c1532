"""The queue of notifications, and their delivery to the push service.

Each phone gets its notifications one at a time, and has its own retries. So a phone that fails or hangs delays no other.
"""

import contextlib
import http.client
import json
import logging
import os
import time
import urllib.error
import urllib.request
from concurrent.futures import Future, ThreadPoolExecutor
from sqlite3 import Connection, Row

import broker
import database
from broker import Json

# Your push service, such as FCM or APNs. Without it, notifications are printed.
PUSH_URL = os.environ.get("PUSH_URL")
KEEP_S = 86_400
# A notification can be withdrawn for this long after it was sent.
SENT_KEEP_S = 30 * 86_400
RETRY_S_MAX = 600
# A badge may count messages that are read or deleted before their own push event, which nothing reports. This exceeds the delay of such an event.
RECOUNT_AFTER_S = 10
# `POST /unread` takes up to 1,000 users.
SENDING_MAX = 1000

log = logging.getLogger(__name__)


def add(db: Connection, user: str, subject: str, content: Json, sender: str | None = None, delay_s: float = 0) -> None:
    """Queues a notification for each of the user's phones, in place of an older one with that subject. The caller commits."""
    db.execute(
        """INSERT OR REPLACE INTO notifications (address, subject, message, sender, content, due)
        SELECT address, :subject, :message, :sender, :content, :due FROM push_addresses AS phone WHERE user = :user
        AND NOT EXISTS (SELECT 1 FROM notifications WHERE address = phone.address AND subject = :subject AND message > :message)""",
        {"user": user, "subject": subject, "message": content.get("id"), "sender": sender, "content": json.dumps(content), "due": time.time() + delay_s},
    )


def withdraw(db: Connection, user: str, topic: str, message_id: str) -> None:
    """The app removes the chat's notification if that still shows this message. The caller commits."""
    add(db, user, message_id, {"collapse_id": topic, "withdraws": message_id})


def notify(notification: Json) -> int:
    """Calls the push service, and returns the status of its response."""
    if not PUSH_URL:
        print(f"would send {notification}", flush=True)
        return 200
    try:
        urllib.request.urlopen(urllib.request.Request(PUSH_URL, json.dumps(notification).encode(), {"Content-Type": "application/json"}), timeout=10).close()
    except urllib.error.HTTPError as error:
        return error.code
    except (OSError, http.client.HTTPException):
        return 503
    return 200


class Courier:
    """Sends the queued notifications. A notification leaves the queue only after it was sent, so a crash can repeat it, but not lose it."""

    def __init__(self, db: Connection, pool: ThreadPoolExecutor) -> None:
        self.db = db
        self.pool = pool
        # By address: the notification, its badge, and the status of the push service.
        self.sending: dict[str, tuple[Row, int, Future[int]]] = {}
        self.pruned = 0.0

    def step(self) -> None:
        for address, (row, badge, status) in list(self.sending.items()):
            if status.done():
                del self.sending[address]
                self.record(row, badge, status.result())
        self.prune()
        self.send_due()

    def send_due(self) -> None:
        rows = self.db.execute(
            """SELECT min(number) AS number, address, subject, message, sender, content, user, badge, failures
            FROM notifications JOIN push_addresses USING (address)
            WHERE max(due, retry_at) <= ? AND address NOT IN (SELECT value FROM json_each(?)) GROUP BY address ORDER BY number LIMIT ?""",
            [time.time(), json.dumps(list(self.sending)), SENDING_MAX - len(self.sending)],
        ).fetchall()
        if not rows:
            return
        # The count is taken now, so a notification that has waited does not bring an old number.
        counts = broker.call("POST", "/unread", {"users": list({row["user"] for row in rows})})["users"]
        # A notification is noted before it is sent. One whose sender was deleted meanwhile has left the queue, and is skipped.
        note = "INSERT OR REPLACE INTO sent SELECT address, subject, sender, message, ? FROM notifications WHERE number = ?"
        with self.db:
            rows = [row for row in rows if not row["sender"] or self.db.execute(note, [time.time(), row["number"]]).rowcount]
        for row in rows:
            content, badge = json.loads(row["content"]), counts[row["user"]]["unread"]
            if content or badge != row["badge"]:
                self.sending[row["address"]] = (row, badge, self.pool.submit(notify, {"to": row["address"], "badge": badge, **content}))
            else:
                self.record(row, badge, 200)

    def record(self, row: Row, badge: int, status: int) -> None:
        address = row["address"]
        if status != 200:
            log.warning("the push service answers %s for a phone of %s", status, row["user"])
        with self.db:
            if status == 429 or status >= 500:
                retry_at = time.time() + min(2 ** row["failures"], RETRY_S_MAX)
                self.db.execute("UPDATE push_addresses SET badge = NULL, failures = failures + 1, retry_at = ? WHERE address = ?", [retry_at, address])
            elif status in (404, 410):
                self.db.execute("DELETE FROM push_addresses WHERE address = ?", [address])
            else:
                self.db.execute("UPDATE push_addresses SET badge = ?, failures = 0 WHERE address = ?", [badge if status == 200 else None, address])
                self.db.execute("DELETE FROM notifications WHERE number = ?", [row["number"]])
            was_sent = status == 200 and (json.loads(row["content"]) or badge != row["badge"])
            if was_sent and badge:
                add(self.db, row["user"], "recount", {}, delay_s=RECOUNT_AFTER_S)
            if status == 200 and row["sender"]:
                replaced = "DELETE FROM sent WHERE address = ? AND topic = ? AND sender = ? AND message != ?"
                self.db.execute(replaced, [address, row["subject"], row["sender"], row["message"]])

    def prune(self) -> None:
        now = time.time()
        if now - self.pruned > 60:
            self.pruned = now
            with self.db:
                self.db.execute("DELETE FROM notifications WHERE due < ?", [now - KEEP_S])
                self.db.execute("DELETE FROM withdrawn WHERE time < ?", [now - KEEP_S])
                self.db.execute("DELETE FROM sent WHERE time < ?", [now - SENT_KEEP_S])


def run() -> None:
    while True:
        try:
            with contextlib.closing(database.connect()) as db, ThreadPoolExecutor(50) as pool:
                courier = Courier(db, pool)
                while True:
                    courier.step()
                    time.sleep(0.1)
        except Exception:
            log.exception("cannot send the notifications")
            time.sleep(1)
