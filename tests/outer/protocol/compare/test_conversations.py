#!/usr/bin/env python3
"""The same conversations with Debian's mosquitto and with us, on one node and on three: each client has to see the same.

    tests/outer/compare.py --magpie target/release/magpie                       # as in CI: about three minutes
    tests/outer/compare.py --magpie target/release/magpie --seconds 3600        # a long run
    tests/outer/compare.py --magpie target/release/magpie --play FILE --times 50   # conversations as they were printed

Conversations are random, and those of `compare_found.txt` come first. One that differs is made as short as it can be, and printed with what each
client saw; as text it can be played again, and kept in that file. What the standard leaves free is in `compare_view.py`, faults of Mosquitto in
`compare_play.py`, and faults of ours that are not mended yet in `compare_known.py`.
"""

import argparse
import asyncio
import contextlib
import itertools
import signal
import sys
import time
from collections import Counter
from pathlib import Path

import compare_make
from compare_brokers import keep_data_in_memory, mosquitto
from compare_known import known
from compare_play import Broker
from compare_steps import Conversation, legal, parse_all
from compare_table import Difference, Table
from nodes import CALM, Cluster
from report import Failure, Suite, say

# More than enough; a machine that stands still has no more.
KEPT_WITHIN_S = 60
FOUND = Path(__file__).with_name("compare_found.txt")


class Run:
    """Plays many conversations at a time, and tells of those that differ."""

    def __init__(self, table: Table, at_a_time: int) -> None:
        self.table, self.at_a_time = table, at_a_time
        self.known: Counter[str] = Counter()
        self.played = self.different = 0
        self.shortening = asyncio.Semaphore(1)

    async def kept(self, conversations: dict[str, Conversation], times: int) -> str:
        """Each of these, several times at once, since most faults need luck."""
        self.table.until = time.monotonic() + KEPT_WITHIN_S
        places = asyncio.Semaphore(max(self.at_a_time // times, 1))

        async def play(title: str, conversation: Conversation) -> None:
            async with places:
                found = [one for several in await asyncio.gather(*(self.table.play(conversation) for _ in range(times))) for one in several]
            self.played += times
            new = [one for one in found if not self.is_known(one)]
            for one in new[:1]:
                say(f"\n--- {title}: {len(new)} of {len(self.table.ours) * times} times\n{one}\n")
            self.different += len(new) > 0

        await asyncio.gather(*itertools.starmap(play, conversations.items()))
        return self.sum()

    async def random(self, seed: int, seconds: float, manner: str, without: list[str]) -> str:
        self.table.until = until = time.monotonic() + seconds
        numbers = iter(range(1, sys.maxsize))

        async def work() -> None:
            while time.monotonic() < until:
                name = f"{seed}-{next(numbers)}"
                conversation = legal(step.with_options(**dict.fromkeys(without, 0)) for step in compare_make.make(name, manner))
                found = [one for one in await self.table.play(conversation) if not self.is_known(one)]
                self.played += 1
                if found:
                    # Others wait for their turn: the first ones tell most.
                    async with self.shortening:
                        short, often = await self.table.shorten(found[0], until + min(seconds / 3, 60))
                    # One that does not come again is told, to be looked at; a machine that stands still for a moment makes some.
                    self.different += not often.startswith("not again")
                    say(f"\n--- seed {name}, {often}\n{short}\n")

        await asyncio.gather(*(work() for _ in range(self.at_a_time)))
        return self.sum()

    def is_known(self, difference: Difference) -> bool:
        name = known(difference.text, difference.conversation)
        self.known[name] += bool(name)
        return bool(name)

    def sum(self) -> str:
        """What was done since the last time; fails if there was a difference."""
        told = f"{self.played} conversations"
        told += f", {self.table.unwell} again since a node had no majority" if self.table.unwell else ""
        told += "".join(f"\n       known, {times} times: {name}" for name, times in self.known.items() if times)
        given_up, played, different = self.table.given_up, self.played, self.different
        self.played = self.different = self.table.unwell = self.table.given_up = 0
        self.known.clear()
        if different:
            raise Failure(f"{different} differ of {told}")
        if given_up * 2 > played:
            raise Failure(f"nodes were without a majority: nothing could be said of {given_up} of {told}")
        return told


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--seconds", type=float, default=20, help="for random conversations")
    parser.add_argument("--at-a-time", type=int, default=16, metavar="N", help="conversations")
    parser.add_argument("--nodes", type=int, nargs="*", choices=(1, 3), default=(1, 3))
    parser.add_argument("--manner", choices=list(compare_make.MANNERS), default="", help="of all conversations")
    parser.add_argument("--without", nargs="*", default=[], metavar="OPTION", help="options that no step has, such as no_local")
    parser.add_argument("--play", type=Path, metavar="FILE", help="only the conversations in this file")
    parser.add_argument("--times", type=int, default=6, help="how often each conversation of a file is played")
    arguments = parser.parse_args()
    kept = parse_all((arguments.play or FOUND).read_text())
    # Brokers do not outlive this process.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    suite = Suite("compare", arguments.seed)
    keep_data_in_memory()
    with contextlib.ExitStack() as stack:
        port = stack.enter_context(mosquitto())
        names = {1: "one node", 3: "three nodes"}
        clusters = {names[count]: Cluster(arguments.magpie, count, defaults=CALM) for count in arguments.nodes}
        for cluster in clusters.values():
            stack.enter_context(cluster)
        ours = [Broker(name, [node.mqtt for node in cluster.nodes]) for name, cluster in clusters.items()]
        table = Table(Broker("mosquitto", [port], is_reference=True), ours, clusters)
        runner = stack.enter_context(asyncio.Runner())
        runner.run(table.open())
        run = Run(table, arguments.at_a_time)
        suite.step(f"{len(kept)} conversations that are kept", lambda: runner.run(run.kept(kept, arguments.times)))
        if not arguments.play:
            suite.step("random conversations", lambda: runner.run(run.random(suite.seed, arguments.seconds, arguments.manner, arguments.without)))
        runner.run(table.close())
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
