"""Notifies phones of messages that they have not received. Start several, each with its own name.

python push.py push-1
"""

import json
import os
import sys
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import broker
import database

# Your push service, such as FCM or APNs. Without it, the worker prints the notifications.
PUSH_URL = os.environ.get("PUSH_URL")

DATABASE = database.connect()
# An event may name a thousand phones.
POOL = ThreadPoolExecutor(50)


def notify(notification: dict) -> bool:
    """Returns False if the push service no longer knows the phone."""
    if not PUSH_URL:
        print(f"would send {notification}", flush=True)
        return True
    request = urllib.request.Request(PUSH_URL, json.dumps(notification).encode(), {"Content-Type": "application/json"})
    for pause_s in (1, 4, 0):
        try:
            urllib.request.urlopen(request, timeout=10).close()
            return True
        except OSError as error:
            if isinstance(error, urllib.error.HTTPError) and error.code in (404, 410):
                return False
            print(f"cannot notify {notification['to']}: {error}", file=sys.stderr)
            time.sleep(pause_s)
    return True


def notify_all(packet) -> None:
    event = json.loads(packet.payload)
    # The sender's other devices and users who muted the chat get the message when they next connect.
    phones = DATABASE.execute(
        """SELECT push, name FROM devices, chats WHERE chats.id = ? AND push IS NOT NULL AND client IN (SELECT key FROM json_each(?))
           AND user IS NOT ? AND user NOT IN (SELECT user FROM muted WHERE chat = chats.id)""",
        [event["topic"].rpartition("/")[2], json.dumps(event["clients"]), event["sender"]],
    )
    preview = event.get("payload", "") + ("…" if event.get("truncated") else "")
    # A phone shows only the newest notification of each collapse id.
    content = {"collapse_id": event["topic"], "id": event["id"], "body": f"{event['sender']}: {preview}"}
    notifications = [{"to": phone["push"], "title": phone["name"], **content} for phone in phones]
    gone = [[one["to"]] for one, is_known in zip(notifications, POOL.map(notify, notifications), strict=True) if not is_known]
    with DATABASE:
        DATABASE.executemany("UPDATE devices SET push = NULL WHERE push = ?", gone)


broker.work("push", sys.argv[1], "$events/push/+", notify_all)
