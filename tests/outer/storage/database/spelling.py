"""Writes the model's chats as input files, in a random order and with random equivalent spellings."""

import gzip
import itertools
import json
from datetime import datetime, timedelta, timezone
from pathlib import Path
from random import Random

from kit.api import Json
from storage.database.model import Chat, Message


def write(random: Random, chats: list[Chat], other_lines: list[Json], directory: Path) -> list[Path]:
    groups = [[line] for line in other_lines]
    for chat in chats:
        groups += [[membership_line(random, chat, user)] for user in chat.members]
        # Only the messages of one millisecond must stay in order.
        for _, tied in itertools.groupby(chat.messages, lambda it: it.time_ms):
            groups.append([message_line(random, chat, message) for message in tied])
    random.shuffle(groups)
    lines = [json.dumps(line, ensure_ascii=random.random() < 0.5) + random.choice(["\n", "\r\n", "\n\n"]) for group in groups for line in group]
    cut = random.randrange(len(lines))
    files = {
        directory / "1.jsonl": "".join(lines[:cut]).rstrip().encode("utf-8-sig"),
        directory / "2.jsonl.gz": gzip.compress("".join(lines[cut:]).encode()),
    }
    for file, content in files.items():
        file.write_bytes(content)
    return list(files)


def message_line(random: Random, chat: Chat, message: Message) -> Json:
    line = {"type": "message", "topic": chat.topic, "id": spell_id(random, message.number), "sender": message.sender, "replies_to": None}
    if message.relation:
        line[message.relation] = spell_id(random, message.target)
    if random.random() < 0.5:
        line["user_properties"] = message.properties
    else:
        line["user_properties"] = [pair for pair in message.properties if not pair[0].startswith("magpie-")]
        line["mentions"] = [value for name, value in message.properties if name == "magpie-mention"]
    return line | message.content | spell_time(random, "time", message.time_ms)


def membership_line(random: Random, chat: Chat, user: str) -> Json:
    member = chat.members[user]
    line = {"type": "membership", "user": int(user) if user.isdigit() else user, "filter": chat.topic, **member.options}
    last_of_each_time = {it.time_ms: it.number for it in chat.messages}
    times = {number: time_ms for time_ms, number in last_of_each_time.items()}
    for name, marker in (("read", member.read), ("cleared", member.cleared)):
        if marker in times and random.random() < 0.4:
            line |= spell_time(random, f"{name}_at", times[marker])
        else:
            line[name] = spell_id(random, marker)
    return line | spell_time(random, "joined_at", member.joined_at_ms) | spell_time(random, "muted_until", member.muted_until_ms)


def spell_id(random: Random, number: int | None) -> int | str | None:
    return random.choice([number, str(number)]) if number else None


def spell_time(random: Random, name: str, time_ms: int | None) -> Json:
    if time_ms is None or random.random() < 0.3:
        return {f"{name}_ms": time_ms}
    zone = timezone(timedelta(hours=random.choice([0, 9, -3.5])))
    time = datetime.fromtimestamp(0, zone) + timedelta(milliseconds=time_ms)
    return {name: random.choice([time.isoformat().replace("+00:00", "Z"), time.isoformat(" ").removesuffix(":00")])}
