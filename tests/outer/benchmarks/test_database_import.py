"""Measures `magpie import` beside PostgreSQL's COPY and indexes, at a tenth and at the full size.

The tables are those of docs/guides/import-chats.md, with a chat for every ten messages. Sampled users
must see in the restored node what SQL gives. A million messages take up to 2 GB in $TMPDIR.
"""

import contextlib
import json
import os
import random
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit.programs import output
from storage.database import library
from storage.database.reading import parse_lines, restored
from storage.database.source import Source

pytestmark = pytest.mark.timeout(0)

MEMORY_MAX_MIB = 1024
PARTITIONS = "8"
POSTGRES = "PostgreSQL's COPY and indexes"
IMPORT = "magpie import"
COUNTS = """
    SELECT count(*) + count(edited_at) + (SELECT count(*) FROM reactions JOIN messages ON id = message_id WHERE deleted_at IS NULL),
           (SELECT count(*) FROM members WHERE left_at IS NULL)
    FROM messages WHERE deleted_at IS NULL
"""


def test_database_import(magpie, seed, parameter):
    """`users` is the size of the sample."""
    messages = parameter("messages", 10_000_000)
    assert messages >= 10_000
    tenth, full = Trial(magpie, messages // 10), Trial(magpie, messages)
    for trial in (tenth, full):
        print(f"== {trial.messages:,} messages")
        print(trial.run(seed, parameter("users", 10)))
    print(f"a tenth of the import takes {tenth.seconds[IMPORT] / full.seconds[IMPORT]:.3f} of its time")


class Trial:
    def __init__(self, magpie: Path, messages: int) -> None:
        self.magpie = magpie
        self.messages = messages
        self.users = messages // 50
        self.seconds: dict[str, float] = {}

    def run(self, seed: int, sample_size: int) -> str:
        # Like the import, PostgreSQL syncs its files. Its background work would disturb both.
        with Source(flags=["--max_wal_size=16GB", "--autovacuum=off"]) as source, contextlib.ExitStack() as nodes:
            home = Path(source.home)
            self.load(source, seed)
            peak_mib = self.measure_import(source, home / "imported")
            with self.timed("magpie restore, and the start of one node"):
                node = nodes.enter_context(restored(self.magpie, home / "imported", {"partitions": PARTITIONS}))
            # User 0 is usually a member of the busiest chat.
            sample = {0, *random.Random(seed).choices(range(self.users), k=sample_size - 1)}
            remark = library.compare(node, source, sample, lambda topics: read_ids(home / "imported/ids.jsonl", topics))
        assert peak_mib < MEMORY_MAX_MIB, f"{remark}, but the import took {peak_mib} MiB"
        return remark

    def load(self, source: Source, seed: int) -> None:
        """Leaves no unwritten pages that would slow down the next measurement."""
        with self.timed("generating the rows"):
            source.generate(self.messages, self.users, seed)
            os.sync()
        with self.timed(POSTGRES):
            source.copy_and_index()
        source.psql("ANALYZE; CHECKPOINT;")

    def measure_import(self, source: Source, backup: Path) -> int:
        """Returns the peak of resident memory in MiB."""
        files = source.files("lines")
        usage = backup.with_name("usage")
        command = [str(self.magpie), "import", *map(str, files), "--to", str(backup), "--partitions", PARTITIONS, "--json"]
        with self.timed(IMPORT):
            report = json.loads(output(["time", "--format=%M", f"--output={usage}", *command], 1800))
        peak_mib = int(usage.read_text()) // 1024
        input_mib = sum(file.stat().st_size for file in files) >> 20
        print(f"{self.seconds[IMPORT] / self.seconds[POSTGRES]:.2f} times PostgreSQL's time, with a peak of {peak_mib} MiB")
        print(f"{report['messages']:,} messages with edits and reactions, {report['memberships']:,} memberships, {input_mib:,} MiB of input")
        assert [(report["messages"], report["memberships"])] == source.query(COUNTS)
        return peak_mib

    @contextlib.contextmanager
    def timed(self, name: str) -> Iterator[None]:
        started = time.monotonic()
        yield
        self.seconds[name] = time.monotonic() - started
        print(f"{name}: {self.seconds[name]:.1f} s")


def read_ids(file: Path, topics: set[str]) -> dict[str, int]:
    """Parses only the lines of these topics, among millions."""
    lines = output(["grep", "--fixed-strings", "\n".join(map(json.dumps, topics)), str(file)], 600)
    return {line["new_id"]: int(line["id"]) for line in parse_lines(lines)}
