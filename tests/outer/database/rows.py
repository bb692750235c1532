"""Generates five years of a messenger, as files for COPY and as the lines that the guide's export would give.

Writing both at once is several times faster than an export. Message N usually belongs to `chat(N)`,
so a marker or a reply can name a message without a lookup. Sometimes its chat lacks that message,
as after a hard delete.
"""

import string
from concurrent.futures import ProcessPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from random import Random
from typing import TextIO

SHARDS = 4
TABLES = ("messages", "reactions", "members")
RULE = '{"type":"rule","filter":"chat/+","for_s":315360000,"edit_within_s":172800,"announce_erasures":true}\n'
NULL = "null"
MINUTES = [f"{hour:02}:{minute:02}" for hour in range(24) for minute in range(60)]


class Rows:
    def __init__(self, directory: Path, messages: int, seed: int) -> None:
        self.directory = directory
        self.messages = messages
        self.chats = messages // 10
        self.users = max(25, messages // 50)
        self.seed = seed
        self.step_us = 1825 * 86_400_000_000 // messages
        today = datetime.now(UTC).date()
        self.days = [str(today + timedelta(days=day)) for day in range(-1835, 500)]

    def files(self, name: str) -> list[Path]:
        """Takes the name of a table, or "lines"."""
        return [self.directory / f"{name}.{shard}" for shard in range(SHARDS)]

    def write(self) -> None:
        with ProcessPoolExecutor(SHARDS) as pool:
            list(pool.map(self.write_shard, range(SHARDS)))

    def write_shard(self, shard: int) -> None:
        def share(count: int) -> range:
            return range(1 + count * shard // SHARDS, 1 + count * (shard + 1) // SHARDS)

        def create(name: str) -> TextIO:
            return self.files(name)[shard].open("w", 1 << 20, "utf-8")

        random = Random(self.seed * SHARDS + shard)
        with create("messages") as messages, create("reactions") as reactions, create("members") as members, create("lines") as lines:
            lines.write(RULE)
            self.write_messages(random, share(self.messages), messages, reactions, lines)
            self.write_members(random, share(self.chats), members, lines)

    def write_messages(self, random: Random, numbers: range, messages: TextIO, reactions: TextIO, lines: TextIO) -> None:
        words = ["".join(random.choices(string.ascii_lowercase, k=random.randint(2, 8))) for _ in range(2000)]
        prose = " ".join(random.choices(words, k=min(len(numbers), 200_000)))
        draw = random.random
        for number in numbers:
            # Each chat gets a first message. A fifth of the others goes mostly to a few busy chats.
            is_later = number > self.chats
            chat = int(draw() ** 3 * self.chats) if is_later and draw() < 0.2 else self.chat(number)
            sender = self.member(chat, int(draw() * seats(chat)))
            start = int(draw() * len(prose))
            body = prose[start:start + 10 + start % 100]
            quoted = number - self.chats if is_later and draw() < 0.1 else NULL
            sent = self.time(number + draw() / 4)
            edited = self.time(number + 1) if draw() < 0.03 else NULL
            deleted = self.time(number + 2) if is_later and draw() < 0.01 else NULL
            messages.write(f"{number}\t{chat}\t{sender}\t{body}.\t{quoted}\t{sent}\t{edited}\t{deleted}\n")
            if deleted != NULL:
                continue
            head = f'{{"type":"message","topic":"chat/{chat}"'
            lines.write(f'{head},"id":{number},"time":"{sent}","sender":{sender},"payload":"{body}.","replies_to":{quoted}}}\n')
            if edited != NULL:
                lines.write(f'{head},"time":"{edited}","sender":{sender},"payload":"{body}.","edits":{number}}}\n')
            if draw() < 0.025:
                for user in (self.member(chat, 0), self.member(chat, 1)):
                    emoji = random.choice("👍🎉")
                    reacted = self.time(number + 1 + draw())
                    reactions.write(f"{number}\t{user}\t{emoji}\t{reacted}\n")
                    lines.write(f'{head},"time":"{reacted}","sender":{user},"payload":"{emoji}","reacts_to":{number}}}\n')

    def write_members(self, random: Random, first_messages: range, members: TextIO, lines: TextIO) -> None:
        draw = random.random
        for first in first_messages:
            chat = self.chat(first)
            for seat in range(seats(chat)):
                user = self.member(chat, seat)
                joined = self.time((random.randint(1, self.messages) if draw() < 0.2 else first) - 0.5 + draw() / 4)
                left = self.time(self.messages) if draw() < 0.03 else NULL
                read = first + self.chats * int(draw() * 10) if draw() < 0.9 else NULL
                muted = self.time(self.messages * random.choice([0.9, 1.1])) if draw() < 0.1 else NULL
                members.write(f"{chat}\t{user}\t{joined}\t{left}\t{read}\t{muted}\n")
                if left == NULL:
                    until = NULL if muted == NULL else f'"{muted}"'
                    lines.write(f'{{"type":"membership","user":{user},"filter":"chat/{chat}","publish":true,"receipts":true,"history":"joined",'
                                f'"joined_at":"{joined}","read":{read},"muted_until":{until}}}\n')

    def chat(self, number: int) -> int:
        # The factor is prime, so consecutive messages reach every chat.
        return number * 15_485_863 % self.chats

    def member(self, chat: int, seat: int) -> int:
        return (chat * 7919 + seat) % self.users

    def time(self, number: float) -> str:
        minute, micros = divmod(int(number * self.step_us), 60_000_000)
        return f"{self.days[minute // 1440]}T{MINUTES[minute % 1440]}:{micros / 1e6:09.6f}+00:00"


def seats(chat: int) -> int:
    return 2 if chat % 50 else 20
