"""The shortest conversation that still shows a difference."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import replace

from protocol.compare.steps import AT_ONCE, QUIET, SAME_SEGMENT, Conversation, Step, legal, show

# How many are tried at the same time.
WIDTH = 12

Shows = Callable[[Conversation], Awaitable[bool]]

# What an option becomes when it does not matter, from the simplest on; others are left out.
SIMPLER = {"qos": (0, 1), "will_qos": (0, 1), "version": (4,), "clean": (1, 0), "expiry": (0,)}


async def shrink(conversation: Conversation, shows: Shows) -> Conversation:
    """Takes the first of many smaller ones that shows it, again and again, until none does."""
    tried = {show(conversation)}
    size = max(len(conversation) // 2, 1)
    while True:
        # Large pieces first; options when no single step can go any more.
        smaller = list(_without(conversation, size)) if size else list(_simpler(conversation))
        fresh = {show(one): one for one in smaller if show(one) not in tried}
        tried |= fresh.keys()
        found = await _first(list(fresh.values()), shows)
        if found is not None:
            conversation = found
            size = min(size, max(len(conversation) // 2, 1)) if size else 0
        elif size:
            size //= 2
        else:
            return conversation


async def _first(conversations: list[Conversation], shows: Shows) -> Conversation | None:
    for start in range(0, len(conversations), WIDTH):
        batch = conversations[start:start + WIDTH]
        for conversation, does in zip(batch, await asyncio.gather(*map(shows, batch))):
            if does:
                return conversation
    return None


def _without(conversation: Conversation, size: int) -> list[Conversation]:
    starts = range(0, len(conversation), size)
    return [smaller for start in starts if (smaller := legal(conversation[:start] + conversation[start + size:])) and smaller != conversation]


def _simpler(conversation: Conversation) -> list[Conversation]:
    found = []
    for at, step in enumerate(conversation):
        for other in _simpler_steps(step):
            smaller = legal((*conversation[:at], other, *conversation[at + 1:]))
            if smaller != conversation:
                found.append(smaller)
    return found


def _simpler_steps(step: Step) -> list[Step]:
    found = []
    paces = (QUIET, AT_ONCE, SAME_SEGMENT)
    found += [replace(step, pace=pace) for pace in paces[:paces.index(step.pace)]]
    for name, value in step.options.items():
        if name in ("topic", "say", "will_say", "filter"):
            if name == "filter" and len(step.filters()) > 1:
                found += [step.with_options(filter=one) for one in step.filters()]
            continue
        if name == "will":
            found.append(replace(step, options={key: value for key, value in step.options.items() if not key.startswith("will")}))
            continue
        choices = SIMPLER.get(name, (0,))
        if value in choices:
            choices = choices[:choices.index(value)]
        found += [step.with_options(**{name: choice}) for choice in choices]
    return found
