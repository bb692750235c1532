"""Plays a conversation on all brokers, and finds what differs."""

import asyncio
import re
import time
from collections.abc import Mapping
from dataclasses import dataclass

from kit.cluster import Cluster
from protocol.compare.known import known
from protocol.compare.play import Broker, Different, Period, Play
from protocol.compare.shrink import shrink
from protocol.compare.steps import Conversation, show
from protocol.compare.view import differences

# While a conversation is made shorter, nobody waits long for what does not come.
SHORT_PATIENCE_S = 2.5
# After how long a conversation is played anew when a node had no majority.
PAUSE_S = 3.0


@dataclass
class Difference:
    """One that was seen, and all that the clients saw until then."""

    conversation: Conversation
    broker: str
    step: int
    text: str
    theirs: list[Period]
    ours: list[Period]

    def kind(self) -> str:
        """What is wrong, without what it is about: `missing`, `too much`, `QoS`."""
        found = re.search(r"(?:node\d hands out|\b[a-z]\d+): ([a-zA-Z ]*[a-zA-Z])", self.text)
        return found[1] if found else self.text[:12]

    def __str__(self) -> str:
        lines = [show(self.conversation), f"different on {self.broker}, at step {self.step + 1}:", *(f"    {line}" for line in self.text.splitlines())]
        for number, (theirs, ours) in enumerate(zip(self.theirs, self.ours), 1):
            lines.append(f"period {number}")
            for who in sorted({*theirs, *ours}):
                # The reference has one node.
                sides = [theirs.get("node1" if who.startswith("node") else who, []), ours.get(who, [])]
                told = ["; ".join(map(str, side)) or "nothing" for side in sides]
                if any(sides):
                    lines += [f"    {who} with both: {told[0]}"] if told[0] == told[1] else [f"    {who} with mosquitto: {told[0]}", f"    {who} with magpie:    {told[1]}"]
        return "\n".join(lines)


class Table:
    """The brokers side by side."""

    def __init__(self, reference: Broker, ours: list[Broker], clusters: Mapping[str, Cluster]) -> None:
        self.reference, self.ours, self.clusters = reference, ours, clusters
        # Topics and client ids are not used twice.
        self.run = f"{time.time_ns() // 1_000_000:x}"
        self.count = self.unwell = self.given_up = 0
        # No conversation is played again after that.
        self.until = 0.0
        self.watches: list[asyncio.Task[None]] = []

    async def open(self) -> None:
        for broker in (self.reference, *self.ours):
            await broker.open()
        self.watches = [asyncio.create_task(self.watch(broker)) for broker in self.ours]

    async def close(self) -> None:
        for watch in self.watches:
            watch.cancel()
        await asyncio.gather(*self.watches, return_exceptions=True)

    async def watch(self, broker: Broker) -> None:
        """A node without a majority refuses, as it should: nothing can be compared then."""
        while True:
            for node in self.clusters[broker.name].nodes:
                if not await asyncio.to_thread(node.is_ready):
                    broker.unwell_at = time.monotonic()
            await broker.reopen()
            await asyncio.sleep(0.5)

    async def play(self, conversation: Conversation, brokers: list[Broker] | None = None, patience_s: float = 0) -> list[Difference]:
        """What differs. Where a node was unwell meanwhile, all is played again, as long as there is time."""
        while True:
            began = time.monotonic()
            found = await self.play_once(conversation, brokers or self.ours, patience_s)
            if not any(broker.unwell_at > began for broker in self.ours if any(one.broker == broker.name for one in found)):
                return found
            self.unwell += 1
            if time.monotonic() > self.until:
                self.given_up += 1
                return []
            await asyncio.sleep(PAUSE_S)

    async def play_once(self, conversation: Conversation, brokers: list[Broker], patience_s: float) -> list[Difference]:
        self.count += 1
        key = f"{self.run}-{self.count}"
        expected = await Play(self.reference, conversation, key, differences).run()

        async def play(broker: Broker) -> Difference | None:
            one = Play(broker, conversation, key, differences, expected, patience_s)
            try:
                await one.run()
            except Different as error:
                return Difference(conversation, broker.name, one.at, str(error), expected, one.periods)
            return None

        return [one for one in await asyncio.gather(*map(play, brokers)) if one]

    async def shorten(self, difference: Difference, until: float) -> tuple[Difference, str]:
        """The same difference in the shortest conversation that shows it, as far as the time allows, and how often it shows."""
        [broker] = [one for one in self.ours if one.name == difference.broker]
        latest = difference

        async def times(conversation: Conversation, repeats: int) -> int:
            nonlocal latest
            if time.monotonic() > until:
                return 0
            found = [one for several in await asyncio.gather(*(self.play(conversation, [broker], SHORT_PATIENCE_S) for _ in range(repeats))) for one in several]
            found = [one for one in found if one.kind() == difference.kind() and not known(one.text, conversation)]
            if found:
                latest = found[0]
            return len(found)

        tries = 8
        seen = await times(difference.conversation, tries)
        if not seen:
            return difference, "no time to see how often" if time.monotonic() > until else f"not again in {tries} tries"
        repeats = 1 if seen == tries else 2 if seen > tries // 2 else 6

        async def shows(conversation: Conversation) -> bool:
            return await times(conversation, repeats) > 0

        await shrink(difference.conversation, shows)
        return latest, f"at first {seen} of {tries} times"
