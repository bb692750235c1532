"""Runs every block of docs/guides/import-chats.md as it is printed, with PostgreSQL and three nodes."""

import contextlib
import json
import os
import re
from pathlib import Path

import psycopg
import pytest

from kit.cluster import CALM, READY_WITHIN_S, Cluster
from kit.manual import DOCS, blocks
from kit.programs import output, run
from report import Failure, wait_until
from storage.database import library
from storage.database.source import GUIDE, Source
from storage.inspection import wait_replicated

pytestmark = pytest.mark.default

PARTITIONS = 2
# User 0 gets an empty chat, and one of several pages whose messages share one time, are stored
# backwards, and have ids that a double cannot hold. The server's zone has an offset with minutes.
AWKWARD_ROWS = r"""
    ALTER DATABASE postgres SET timezone = 'Asia/Kathmandu';
    INSERT INTO members (chat_id, user_id, joined_at) VALUES (1000, 0, now() - interval '2 days'), (1001, 0, now() - interval '1 day');
    INSERT INTO messages (id, chat_id, sender_id, body, created_at)
      SELECT 9007199254740993 + n, 1001, nullif(n % 7, 6),
             (ARRAY[E'two\r\nlines\t"quoted"', 'C:\new\u0041', '점심 🍜', '', NULL, '{"a": 1}', E'\x01\u2028', '\.'])[1 + n % 8], now()
      FROM generate_series(150, 0, -1) n;
    UPDATE messages SET deleted_at = now(), edited_at = now() WHERE id = 9007199254740993;
    UPDATE messages SET reply_to = id - 1, edited_at = now() WHERE chat_id = 1001 AND id % 10 = 4;
    INSERT INTO reactions SELECT id, 1, '👍', now() FROM messages WHERE chat_id = 1001 AND id % 10 = 3;
    UPDATE members SET muted_until = '9999-12-31 23:59:59Z' WHERE chat_id = 1000;
"""
# The backend has its privileges through a group. The auditor may read the tables, but a policy hides their rows.
# The owner may create nothing in the schema.
ROLES = """
    CREATE ROLE owner; REVOKE CREATE ON SCHEMA public FROM PUBLIC;
    ALTER TABLE messages OWNER TO owner; ALTER TABLE reactions OWNER TO owner; ALTER TABLE members OWNER TO owner;
    CREATE ROLE writers; GRANT ALL ON messages, reactions, members TO writers; CREATE ROLE backend IN ROLE writers;
    CREATE ROLE auditor; GRANT SELECT ON messages, reactions, members TO auditor;
    ALTER TABLE reactions ENABLE ROW LEVEL SECURITY;
"""
WRITES = [
    f"SET {setting}; {statement}"
    for setting in ("ROLE backend", "session_replication_role = replica")
    for table, row, column in (("messages", "-1", "body"), ("reactions", "-1, -1, ''", "created_at"), ("members", "-1, -1", "left_at"))
    for statement in (f"INSERT INTO {table} VALUES ({row})", f"UPDATE {table} SET {column} = NULL", f"DELETE FROM {table}", f"TRUNCATE {table}")
]


class Shell:
    """Root's shell on the first node, in which the guide's variables name the test's files."""

    def __init__(self, magpie: Path, cluster: Cluster, source: Source, definitions: str) -> None:
        first = cluster.nodes[0]
        variables = {"DATABASE": source.url, "DATA": str(first.directory), "OWNER": str(os.getuid()), "PARTITIONS": str(PARTITIONS)}
        assert re.findall(r"^(\w+)=", definitions, re.MULTILINE) == list(variables)
        self.environment = os.environ | variables | first.ctl_variables | {"BINARY": str(magpie)}
        self.directory = cluster.home

    def run(self, block: str) -> str:
        return output(["bash", "-euc", f'magpie() {{ "$BINARY" "$@"; }}\n{block}'], 300, env=self.environment, cwd=self.directory)


def test_the_guide_works_as_printed_and_the_chat_library_shows_what_sql_gives(magpie, seed):
    _, export_sql, stop_writes, load_ids, roll_back = blocks(GUIDE, "sql")
    definitions, export, restore, start, configure, clean_up = blocks(GUIDE, "sh")
    cluster = Cluster(magpie, 3, CALM, {"partitions": PARTITIONS}).with_chats()
    with cluster.keeping_home(), Source() as source:
        source.generate(messages=1000, users=25, seed=seed)
        source.copy_and_index()
        source.psql(f"{AWKWARD_ROWS} {ROLES}")
        with pytest.raises(Failure, match="row-level security"):
            source.psql(f"SET ROLE auditor;\n{export_sql}")
        for block in (export_sql, stop_writes, load_ids, roll_back):
            run([source.programs / "psql", source.url, "-X"], code=3, stdin=f"SET ROLE auditor;\n{block}")
        source.psql(f"ALTER TABLE reactions DISABLE ROW LEVEL SECURITY; SET ROLE owner;\n{stop_writes}")
        assert not accepted_writes(source), "the old backend can still write"

        shell = Shell(magpie, cluster, source, definitions)
        (cluster.home / "export.sql").write_text(export_sql)
        shell.run(export)
        (cluster_id,) = set(re.findall(r"--cluster-id (\w+)", shell.run(restore)))
        for node in cluster.nodes:
            node.environment["MAGPIE_CLUSTER_ID"] = cluster_id
            del node.defaults["MAGPIE_CLUSTER__CHATS"]
        commands, last = start.rstrip().rsplit("\n", 1)
        assert last == "systemctl start magpie"
        shell.run(commands)
        with contextlib.ExitStack() as running:
            running.push(cluster)
            for node in cluster.nodes:
                node.start()
                wait_until(f"{node.name} is ready", READY_WITHIN_S, node.is_ready)
            wait_replicated(cluster.nodes, PARTITIONS)
            shell.run(configure)
            stranger = cluster.nodes[0].api.get("/explain?action=history&user=1&topic=chat%2F1001")
            assert not stranger["allowed"], f"a user can read another's chat: {stranger}"
            source.psql(load_ids, directory=cluster.home)
            shell.run(clean_up)
            print(library.compare(cluster.nodes[2], source, [0, 1 + seed % 24], lambda _: dict(source.query("SELECT new_id, id FROM magpie_ids"))))
        source.psql(f"SET ROLE owner;\n{roll_back}")
        assert accepted_writes(source) == WRITES, "the old backend cannot write after the rollback"


def test_a_body_that_is_not_text_stops_the_export_until_the_guide_is_followed():
    tables, export_sql, *_ = blocks(GUIDE, "sql")
    body = '{\n"a": 1}'
    with Source() as source:
        for kind, field, expected in (("json", "payload", body), ("bytea", "payload_base64", "ewoiYSI6IDF9")):
            source.psql(f"DROP TABLE IF EXISTS messages, reactions, members; {tables.replace('body text', f'body {kind}')}")
            source.psql(f"INSERT INTO messages (body, edited_at) VALUES ('{body}', now())")
            with pytest.raises(Failure, match=f"textcat.{kind}"):
                source.psql(export_sql)
            (column,) = re.findall(rf"A body of type `{kind}`.*?\| `(.*?)`", (DOCS / GUIDE).read_text())
            lines = source.psql(export_sql.replace("textcat(body, '') AS payload", column)).splitlines()
            assert [json.loads(line)[field] for line in lines[1:]] == [expected] * 2


def accepted_writes(source: Source) -> list[str]:
    accepted = []
    with psycopg.connect(source.url) as connection:
        for write in WRITES:
            with contextlib.suppress(psycopg.errors.TriggerProtocolViolated), connection.transaction(force_rollback=True):
                connection.execute(write.encode())
                accepted.append(write)
    return accepted
