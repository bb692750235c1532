"""The messenger in PostgreSQL: the guide's tables, their rows, and what its users see."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
from psycopg.rows import dict_row

from kit.api import Json
from kit.manual import blocks
from kit.programs import output
from storage.sinks.postgres import Postgres

HERE = Path(__file__).resolve().parent
GUIDE = "guides/import-chats.md"
SHARDS = 2

INDEXES = """
    ALTER TABLE messages ADD PRIMARY KEY (id);
    CREATE INDEX ON messages (chat_id, id);
    ALTER TABLE reactions ADD PRIMARY KEY (message_id, user_id, emoji);
    ALTER TABLE members ADD PRIMARY KEY (chat_id, user_id);
    CREATE INDEX ON members (user_id);
"""
# The chat library counts up to 99 unread messages.
CHAT_LIST = """
    SELECT 'chat/' || members.chat_id AS topic, max(id) AS newest,
           least(99, count(*) FILTER (WHERE id > coalesce(last_read_id, -1) AND sender_id IS DISTINCT FROM user_id)) AS unread,
           CASE WHEN muted_until >= '9999-12-30' THEN 9007199254740991 WHEN muted_until > now() THEN floor(extract(epoch FROM muted_until) * 1000)::bigint END AS muted_until
    FROM members LEFT JOIN messages ON messages.chat_id = members.chat_id AND deleted_at IS NULL AND created_at >= joined_at
    WHERE user_id = %s AND left_at IS NULL
    GROUP BY members.chat_id, user_id ORDER BY greatest(max(created_at), joined_at) DESC
"""
TIMELINE = """
    SELECT id, sender_id::text AS sender, floor(extract(epoch FROM created_at) * 1000)::bigint AS time,
           coalesce(body, '') AS text, edited_at IS NOT NULL AS edited,
           (SELECT id FROM messages quoted WHERE id = shown.reply_to AND chat_id = shown.chat_id AND deleted_at IS NULL) AS reply_to,
           ARRAY(SELECT user_id || emoji FROM reactions WHERE message_id = id ORDER BY 1) AS reactions
    FROM messages shown JOIN members USING (chat_id)
    WHERE user_id = %s AND chat_id = %s AND deleted_at IS NULL AND created_at >= joined_at ORDER BY id
"""


class Source(Postgres):
    def psql(self, script: str, directory: Path | None = None) -> str:
        return output([self.programs / "psql", self.url, "-XqAt", "--set=ON_ERROR_STOP=on"], 1800, stdin=script, cwd=directory)

    def generate(self, messages: int, users: int, seed: int) -> None:
        """Creates the guide's tables, and the files of their rows."""
        self.psql(blocks(GUIDE, "sql")[0])
        options = {"messages": messages, "users": users, "seed": seed, "shards": SHARDS, "nowMs": time.time() * 1000}
        commands = [["node", str(HERE / "rows.mjs"), json.dumps(options | {"shard": shard})] for shard in range(SHARDS)]
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda command: output(command, 1800, cwd=self.home), commands))

    def files(self, name: str) -> list[Path]:
        """Takes the name of a table, or "lines" for the input of an import."""
        return [Path(self.home) / f"{name}.{shard}" for shard in range(SHARDS)]

    def copy_and_index(self) -> None:
        copies = "".join(f"COPY {table} FROM '{file}' (NULL 'null');" for table in ("messages", "reactions", "members") for file in self.files(table))
        self.psql(f"SET maintenance_work_mem = '1GB'; {copies} {INDEXES}")

    def view(self, user: int) -> list[Json]:
        """The user's chat list, with the messages of each chat."""
        with psycopg.connect(self.url, row_factory=dict_row) as connection:
            rows = connection.execute(CHAT_LIST, [user]).fetchall()
            for row in rows:
                row["messages"] = connection.execute(TIMELINE, [user, int(row["topic"].removeprefix("chat/"))]).fetchall()
            return rows
