"""What a conversation is: steps of a few clients, as text that a person can read, change and play again.

    a connect version=5 clean
    b connect version=4 clean
    b subscribe t/+ qos=1
    > a publish t/1 p1 qos=1 retain
    + a disconnect

A step begins when all is quiet. With `>` it begins as soon as the step before it was acknowledged, and with `+` it goes in the same TCP segment as
the step before it. An option without a value is 1; one that is not named is 0.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field, replace

QUIET, AT_ONCE, SAME_SEGMENT = "", ">", "+"

# What stands before the options, by verb.
PLACES: dict[str, tuple[str, ...]] = {"publish": ("topic", "say"), "subscribe": ("filter",), "unsubscribe": ("filter",)}

# Steps after which their client has no connection.
CLOSING = ("disconnect", "break")

Value = int | str


@dataclass(frozen=True)
class Step:
    """One thing that a client does. `options` has no zeros."""

    client: str
    verb: str
    options: dict[str, Value] = field(default_factory=dict)
    pace: str = QUIET

    def number(self, name: str) -> int:
        return int(self.options.get(name, 0))

    def word(self, name: str) -> str:
        return str(self.options.get(name, ""))

    def filters(self) -> list[str]:
        return self.word("filter").split(",")

    def with_options(self, **options: Value) -> "Step":
        return replace(self, options={name: value for name, value in {**self.options, **options}.items() if value})

    def __str__(self) -> str:
        places = PLACES.get(self.verb, ())
        words = [self.pace] * bool(self.pace) + [self.client, self.verb] + [self.word(name) or "-" for name in places]
        words += [name if value == 1 else f"{name}={value}" for name, value in self.options.items() if name not in places]
        return " ".join(words)


Conversation = tuple[Step, ...]


def parse(lines: Iterable[str]) -> Conversation:
    """Of text as `Step` prints it."""
    steps = []
    for line in lines:
        words = line.split()
        pace = words.pop(0) if words[0] in (AT_ONCE, SAME_SEGMENT) else QUIET
        client, verb, *rest = words
        places = PLACES.get(verb, ())
        options: dict[str, Value] = {name: word for name, word in zip(places, rest) if word != "-"}
        for word in rest[len(places):]:
            name, _, value = word.partition("=")
            options[name] = int(value) if value.isdigit() else value or 1
        steps.append(Step(client, verb, options, pace))
    return tuple(steps)


def parse_all(text: str) -> dict[str, Conversation]:
    """Conversations with empty lines between them, each by the comment above it, or its number."""
    found: dict[str, Conversation] = {}
    for part in re.split(r"\n\s*\n", text):
        lines = part.strip().splitlines()
        steps = parse(line for line in lines if not line.startswith("#"))
        if steps:
            title = " ".join(line.strip("# ") for line in lines if line.startswith("#"))
            found[title or f"conversation {len(found) + 1}"] = legal(steps)
    return found


def show(conversation: Conversation) -> str:
    return "\n".join(map(str, conversation))


def lasts(connect: Step) -> bool:
    """Whether the session outlives the connection, as far as CONNECT says."""
    return connect.number("expiry") > 0 if connect.number("version") == 5 else not connect.number("clean")


def is_shared(topic: str) -> bool:
    """Below `s/` there are shared subscriptions only, below `t/` only others: which member gets a message is free [4.8.2]."""
    return topic.startswith("s/")


def matches(pattern: str, topic: str) -> bool:
    """Whether a filter that is not shared matches."""
    levels, words = pattern.split("/"), topic.split("/")
    if levels[-1] == "#":
        words, levels = words[:len(levels) - 1], levels[:-1]
    return len(levels) == len(words) and all(level in ("+", word) for level, word in zip(levels, words))


def legal(conversation: Iterable[Step]) -> Conversation:
    """The same without what no client can do, and without what has no answer that both brokers must give alike."""
    steps: list[Step] = []
    connected: dict[str, Step] = {}
    # What the last segment has, and whose deliveries may be on their way.
    segment: list[Step] = []
    under_way = False
    for step in conversation:
        client, pace = step.client, step.pace
        if step.verb != "connect" and client not in connected:
            continue
        before = steps[-1] if steps else None
        if pace == SAME_SEGMENT and not _may_join(step, segment):
            pace = AT_ONCE
        if pace == AT_ONCE and (before is None or not _may_follow(step, before, under_way, client in connected)):
            pace = QUIET
        if pace != SAME_SEGMENT:
            segment = []
        if pace == QUIET:
            under_way = False
        step = replace(step, pace=pace)
        steps.append(step)
        segment.append(step)
        under_way = under_way or step.verb not in ("hold", "unsubscribe")
        if step.verb == "connect":
            connected[client] = step
        elif step.verb in CLOSING:
            connected.pop(client, None)
    return tuple(steps)


def _may_join(step: Step, segment: list[Step]) -> bool:
    if not segment or segment[-1].client != step.client or segment[-1].verb in (*CLOSING, "hold", "release") or step.verb in ("connect", "hold", "release"):
        return False
    if any(one.verb == "publish" and one.number("qos") == 2 for one in segment):
        # A server may hand a message of QoS 2 on when PUBLISH comes or when PUBREL does [4.3.3, figure 4.3]: what comes between is free.
        return step.verb == "publish" and step.number("qos") == 2
    # What is buffered for a subscription that ends may be delivered or not [3.10.4].
    return step.verb != "unsubscribe" or all(one.verb in ("connect", "unsubscribe", "subscribe") for one in segment)


def _may_follow(step: Step, before: Step, under_way: bool, is_connected: bool) -> bool:
    if step.verb in (*CLOSING, "hold") or under_way and (step.verb == "unsubscribe" or step.verb == "connect" and is_connected):
        # What is on its way to the client arrives or does not: both are right.
        return False
    # Nothing tells another client that these are done.
    return before.client == step.client or not (before.verb == "publish" and not before.number("qos") or before.verb in (*CLOSING, "release", "hold"))
