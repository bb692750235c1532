"""Stores the messages of all chats. Start several, each with its own name: a chat goes to one of them at a time.

python history.py history-1
"""

import sys

import broker
import database

DATABASE = database.connect()


def store(packet) -> None:
    # A member can publish anything, and a message that crashed one worker would crash the next one too.
    try:
        properties = dict(packet.properties.UserProperty)
        message = [properties[f"magpie-{name}"] for name in ("id", "time", "sender", "key")]
        row = [int(packet.topic.rpartition("/")[2]), *message, packet.payload.decode()]
    except (AttributeError, KeyError, ValueError) as error:
        print(f"skipped a message to {packet.topic}: {type(error).__name__}: {error}", file=sys.stderr)
        return
    with DATABASE:  # A redelivered message is ignored.
        DATABASE.execute("INSERT OR IGNORE INTO messages (chat, id, at_ms, sender, key, text) VALUES (?, ?, ?, ?, ?, ?)", row)


broker.work("history", sys.argv[1], "chat/g/+", store)
