"""One user hurts nobody else: the example messenger with small shared limits, and a member who takes all that she can.

    python tests/outer/fairness --magpie target/release/magpie

A quiet phase precedes each of her acts. The others' PUBACK p99 should at most double, which is
printed but not checked: it needs a release build and an idle machine.
"""

import argparse
import asyncio
import multiprocessing
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import chatter
from chatter import Phase
from greedy import PHASE_S, Greedy
from others import CHATTING, Archive, Others
from rig import Rig

from kit import webhook
from report import Suite, say

# Each with its limit in `ctl top`, and the setting whose alarm it raises.
ACTS = (
    ("opens sessions", Greedy.sessions, "sessions", None),
    ("fills history with properties", Greedy.history, "history_bytes", None),
    ("fills the idempotency keys", Greedy.keys, "keys", "keys_max"),
    ("fills the retained bytes", Greedy.retained, "retained_bytes", "retained_bytes_max"),
    ("mutes a long topic", Greedy.mutes, None, None),
    ("types", Greedy.typing, None, None),
    ("writes what a sink rejects", Greedy.sink, None, None),
    ("fills the queues", Greedy.queue, "queued_bytes", "message_hold_bytes"),
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    suite = Suite("fairness", arguments.seed)
    archive = Archive()
    with (
        # These fork, so they come before any thread.
        multiprocessing.Manager() as manager,
        multiprocessing.Pool(1) as pool,
        webhook.receiving(archive.take) as url,
        Rig(arguments.magpie.resolve(), url) as rig,
        asyncio.Runner() as loop,
    ):
        others = Others(rig)
        if suite.step("the others use every partition", loop.run, others.begin()):
            is_over = manager.Event()
            chatting = pool.apply_async(chatter.run, ([rig.login(user) for user in CHATTING], others.groups, is_over))
            quiet, greedy = alternate(suite, loop, Greedy(rig, others))
            is_over.set()
            suite.step("all steady messages were accepted and delivered", lambda: others.have_chatted(chatting.get()))
            suite.step("an offline user gets all his queued messages", loop.run, others.have_their_queue())
            suite.step("the history has all messages of the others", others.have_their_history)
            suite.step("so has the sink's receiver", loop.run, others.are_archived(archive))
            if chatting.successful():
                print_latency(chatting.get(), quiet, greedy)
    return int(suite.end())


def alternate(suite: Suite, loop: asyncio.Runner, member: Greedy) -> tuple[list[Phase], list[Phase]]:
    """Returns the quiet and the greedy phases."""
    quiet: list[Phase] = []
    greedy: list[Phase] = []
    suite.step("she cannot take another's client id", loop.run, member.client_id())
    for name, act, limit, setting in ACTS:
        start = time.monotonic()
        loop.run(asyncio.sleep(PHASE_S))
        quiet.append((start, time.monotonic()))
        member.phase = (0, 0)
        suite.step(f"she {name}", loop.run, act(member))
        greedy.append(member.phase)
        suite.step("  the others are refused nothing", loop.run, member.others.are_served())
        if limit:
            suite.step("  the operator sees her name", member.is_named, limit, setting)
    return quiet, greedy


def print_latency(sent: list[chatter.Sent], quiet: list[Phase], greedy: list[Phase]) -> None:
    say("       The others' PUBACK p99; the goal is a ratio of at most 2:")
    for (name, *_), phase in zip(ACTS, greedy, strict=True):
        say(f"       she {name:30}{chatter.compare(sent, quiet, [phase])}")
    say(f"       {'all phases':34}{chatter.compare(sent, quiet, greedy)}")


if __name__ == "__main__":
    sys.exit(main())
