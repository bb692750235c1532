"""Plays the stored conversations, and then random ones."""

import asyncio
import itertools
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

import pytest

from kit.cluster import CALM, Cluster, free_ports
from kit.mosquitto import mosquitto
from protocol.compare.known import known
from protocol.compare.make import make
from protocol.compare.play import Broker
from protocol.compare.steps import Conversation, parse_all
from protocol.compare.table import Difference, Table

CONVERSATIONS_AT_A_TIME = 16
# More than enough; a machine that stands still has no more.
STORED_WITHIN_S = 60
FOUND = Path(__file__).with_name("found.txt")
# The nodes keep their data in memory if there is enough, because the speed of a disk is not compared.
MEMORY = Path("/dev/shm")
MEMORY_BYTES_MIN = 4 << 30
# Without the limits that a conversation could reach, which a server chooses [3.2.2.3, 4.9]. With one copy for each subscription that matches: told to send
# one only, 2.0.11 takes the QoS and the identifier of the first that it finds, where the highest QoS and all identifiers belong [3.3.4-2, 3.3.4-4].
MOSQUITTO_SETTINGS = """
persistence false
sys_interval 0
max_inflight_messages 0
max_queued_messages 0
allow_duplicate_messages true
"""


class Run:
    """Plays many conversations at a time, and tells of those that differ."""

    def __init__(self, table: Table) -> None:
        self.table = table
        self.known: Counter[str] = Counter()
        self.played = self.different = 0
        self.shortening = asyncio.Semaphore(1)

    async def stored(self, conversations: dict[str, Conversation], times: int) -> None:
        """Each of these, several times at once, since most faults need luck."""
        self.table.until = time.monotonic() + STORED_WITHIN_S
        places = asyncio.Semaphore(max(CONVERSATIONS_AT_A_TIME // times, 1))

        async def play(title: str, conversation: Conversation) -> None:
            async with places:
                found = [one for several in await asyncio.gather(*(self.table.play(conversation) for _ in range(times))) for one in several]
            self.played += times
            new = [one for one in found if not self.is_known(one)]
            for one in new[:1]:
                print(f"\n--- {title}: {len(new)} of {len(self.table.ours) * times} times\n{one}\n")
            self.different += len(new) > 0

        await asyncio.gather(*itertools.starmap(play, conversations.items()))
        self.conclude()

    async def random(self, seed: int, seconds: float) -> None:
        self.table.until = until = time.monotonic() + seconds
        numbers = iter(range(1, sys.maxsize))

        async def work() -> None:
            while time.monotonic() < until:
                name = f"{seed}-{next(numbers)}"
                found = [one for one in await self.table.play(make(name)) if not self.is_known(one)]
                self.played += 1
                if found:
                    # Others wait for their turn: the first ones tell most.
                    async with self.shortening:
                        short, often = await self.table.shorten(found[0], until + min(seconds / 3, 60))
                    # One that does not come again is told, to be looked at; a machine that stands still for a moment makes some.
                    self.different += not often.startswith("not again")
                    print(f"\n--- seed {name}, {often}\n{short}\n")

        await asyncio.gather(*(work() for _ in range(CONVERSATIONS_AT_A_TIME)))
        self.conclude()

    def is_known(self, difference: Difference) -> bool:
        name = known(difference.text, difference.conversation)
        self.known[name] += bool(name)
        return bool(name)

    def conclude(self) -> None:
        told = f"{self.played} conversations"
        told += f", {self.table.unwell} again since a node had no majority" if self.table.unwell else ""
        told += "".join(f"\n       known, {times} times: {name}" for name, times in self.known.items() if times)
        given_up = self.table.given_up
        self.table.unwell = self.table.given_up = 0
        assert not self.different, f"{self.different} differ of {told}"
        assert given_up * 2 <= self.played, f"nodes were without a majority: nothing could be said of {given_up} of {told}"
        print(told)


@pytest.fixture(scope="module")
def runner():
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture(scope="module")
def table(magpie, runner, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        if MEMORY.is_dir() and shutil.disk_usage(MEMORY).free > MEMORY_BYTES_MIN:
            patch.setattr(tempfile, "tempdir", str(MEMORY))
        one = Cluster(magpie, 1, CALM)
        three = Cluster(magpie, 3, CALM)
    port = free_ports(1)
    with one, three, mosquitto(tmp_path_factory.mktemp("compare"), port, MOSQUITTO_SETTINGS):
        clusters = {"one node": one, "three nodes": three}
        ours = [Broker(name, [node.mqtt for node in cluster.nodes]) for name, cluster in clusters.items()]
        table = Table(Broker("mosquitto", [port], is_reference=True), ours, clusters)
        runner.run(table.open())
        yield table
        runner.run(table.close())


def test_stored_conversations_do_not_differ(runner, table, parameter):
    conversations = parse_all(parameter("file", FOUND).read_text())
    runner.run(Run(table).stored(conversations, parameter("times", 6)))


@pytest.mark.timeout(4500)
def test_random_conversations_do_not_differ(runner, table, parameter, long):
    """The seed is fixed, because fresh conversations still find behaviour that the standard leaves open and that `view.py` does not know."""
    runner.run(Run(table).random(parameter("seed", 1), parameter("seconds", 600 if long else 20)))
