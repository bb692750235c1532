"""Random chats, and what their members see according to the manual. It knows nothing of the broker.

A message is known by its number, which rises within its chat. A marker is such a number, or 0.
"""

import base64
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from random import Random

from kit.api import Json

DAY_MS = 86_400_000
USERS = ["ann", "ben", "17", "지민", "eve"]
# This user sends no deletes, which an erasure would leave behind as blank messages.
ERASED_USER = "eve"
TEXTS = ["Lunch?", "", 'a "quote"\\\r\n', "점심 🍜\u2028\0", '{"a": 1}', "long " * 200]
QUIET = ["magpie-quiet", "1"]


@dataclass
class Message:
    number: int
    time_ms: int
    sender: str | None
    # The payload and the MQTT properties, as a page names them.
    content: Json
    properties: list[list[str]] = field(default_factory=list)
    # "edits", "deletes", "replies_to" or "reacts_to", with the number of the other message.
    relation: str | None = None
    target: int | None = None

    @property
    def is_shown(self) -> bool:
        return self.relation in (None, "replies_to")


@dataclass
class Member:
    options: Json
    joined_at_ms: int
    joined: int
    read: int
    cleared: int
    muted_until_ms: int | None


@dataclass
class Chat:
    topic: str
    messages: list[Message] = field(default_factory=list)
    members: dict[str, Member] = field(default_factory=dict)

    def remove(self, is_gone: Callable[[Message], bool]) -> None:
        """Removes messages with their edits."""
        gone = {it.number for it in self.messages if is_gone(it)}
        self.messages = [it for it in self.messages if it.number not in gone and not (it.relation == "edits" and it.target in gone)]

    def settle(self, now_ms: int, period_ms: int) -> None:
        """Applies deletes, expiry and the rule's period."""
        deleted = {it.target for it in self.messages if it.relation == "deletes"}
        self.remove(lambda it: it.number in deleted or now_ms - it.time_ms > period_ms)
        self.remove(lambda it: "expiry_s" in it.content and now_ms - it.time_ms > it.content["expiry_s"] * 1000)

    def readable(self, user: str) -> list[Message]:
        member = self.members[user]
        floor = max(member.cleared, member.joined if member.options["history"] == "joined" else 0)
        return [it for it in self.messages if (it.target if it.relation == "edits" else it.number) > floor]

    def row(self, user: str) -> Json:
        member = self.members[user]
        read = max(member.joined, member.read, member.cleared)
        shown = [it for it in self.readable(user) if it.is_shown]
        unread = [it for it in shown if it.number > read and it.sender != user]
        newest = shown[-1].number if shown else None
        return {
            "read": self.last_upto(read),
            "unread": len(unread),
            "mentions": sum(["magpie-mention", user] in it.properties for it in unread),
            "newest": newest,
            "newest_edit": max((it.number for it in self.messages if it.relation == "edits" and it.target == newest), default=None),
            "muted_until_ms": member.muted_until_ms,
        }

    def last_upto(self, marker: int) -> int:
        return max((it.number for it in self.messages if it.number <= marker), default=0)


def random_chats(random: Random, now_ms: int) -> list[Chat]:
    """Every time is within an hour of a whole number of days ago, so no result depends on how long a test takes."""
    chats = []
    for name, days in zip([*range(8), "점심 & 100%", "busy"], [0, 1, 1, 2, 3, 4, 6, 8, 10, 15], strict=True):
        chat = Chat(f"chat/{name}")
        for age in sorted(random.sample(range(1, 400), days), reverse=True):
            add_day(random, chat, now_ms - age * DAY_MS)
        for user in random.sample(USERS, random.randint(2, len(USERS))):
            chat.members[user] = random_member(random, chat, now_ms)
        chats.append(chat)
    return chats


def add_day(random: Random, chat: Chat, start_ms: int) -> None:
    editable: list[Message] = []
    for offset_ms in itertools.accumulate(random.choices([0, 1, 1000, 61_234], k=random.randint(2, 6))):
        # The skipped numbers are messages that the source has deleted.
        number = (chat.messages[-1].number if chat.messages else 0) + random.choice([1, 1, 1, 2])
        message = Message(number, start_ms + offset_ms, random.choice([*USERS, None]), {"qos": 1, "payload": random.choice(TEXTS)})
        relation = random.choice([None, None, None, "edits", "edits", "deletes", "replies_to", "reacts_to"])
        if relation in ("edits", "deletes") and editable:
            original = random.choice(editable)
            message.relation, message.target, message.sender = relation, original.number, original.sender
            if relation == "deletes":
                editable.remove(original)
                message.sender, message.content["payload"] = "moderator", ""
        elif relation == "reacts_to" and number > 1:
            message.relation, message.target = relation, random.randrange(1, number)
            message.properties = [QUIET, *random.choice([[], [["reacts-off", "1"]]])]
        else:
            if relation == "replies_to" and number > 1:
                message.relation, message.target = relation, random.randrange(1, number)
            decorate(random, message)
            # The model does not compute the expiry that an edit inherits, unless it has passed.
            if message.content.get("expiry_s", 0) * 1000 < DAY_MS:
                editable.append(message)
        chat.messages.append(message)


def decorate(random: Random, message: Message) -> None:
    binary = base64.b64encode(b"\xff" + random.randbytes(9)).decode()
    extras = {"qos": 2, "content_type": "text/plain", "response_topic": "user/ann", "correlation_data_base64": binary, "payload_base64": binary}
    extras["expiry_s"] = random.choice([0, 100, 500]) * 86_400 + 43_200
    message.content |= {name: value for name, value in extras.items() if random.random() < 0.2}
    if "payload_base64" in message.content:
        del message.content["payload"]
    message.properties = [["file", name] for name in random.sample(["a.png", "b.png"], random.choice([0, 0, 2]))]
    message.properties += [["magpie-mention", user] for user in random.sample(USERS, random.choice([0, 1, 2]))]


def random_member(random: Random, chat: Chat, now_ms: int) -> Member:
    options = {"publish": random.random() < 0.8, "qos": random.choice([1, 2]), "history": random.choice(["all", "joined"]), "receipts": random.random() < 0.5}
    joined_at_ms = now_ms - 500 * DAY_MS
    if chat.messages and random.random() < 0.5:
        joined_at_ms = random.choice(chat.messages).time_ms + random.choice([0, 1])
    joined = max((it.number for it in chat.messages if it.time_ms < joined_at_ms), default=0)
    last = chat.messages[-1].number if chat.messages else 0
    read, cleared = (random.randint(0, last) if random.random() < share else 0 for share in (0.8, 0.2))
    return Member(options, joined_at_ms, joined, read, cleared, random.choice([None, None, now_ms + DAY_MS]))
