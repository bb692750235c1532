"""Faults of ours that are known and not mended yet: a difference counts as one only if all that is different is that.

Whoever finds one that has to wait names it here, with a test that takes no other difference; whoever mends it takes it out.
"""

from collections.abc import Callable

from protocol.compare.steps import Conversation

# Takes one line of a difference, and the conversation.
Test = Callable[[str, Conversation], bool]

KNOWN: dict[str, Test] = {}


def known(text: str, conversation: Conversation) -> str:
    """The name of the known faults that explain all of it; empty if something is left."""
    names = []
    for line in text.splitlines():
        name = next((name for name, test in KNOWN.items() if test(line, conversation)), "")
        if not name:
            return ""
        names.append(name)
    return "; ".join(dict.fromkeys(names))
