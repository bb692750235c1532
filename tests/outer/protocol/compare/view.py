"""Whether two brokers showed the same in one period, but for what the standard leaves free.

Clauses are those of MQTT 5.0.
"""

import itertools
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import NamedTuple

from protocol.compare.play import Period, Seen
from protocol.compare.steps import CLOSING, QUIET, Conversation, Step, is_shared, matches

# The text of an empty payload, and the QoS of messages with the same text and another one each.
EMPTY = ""
MIXED = -2


def differences(expected: Period, mine: Period, conversation: Conversation, period: int) -> list[str]:
    """Told from the side of `mine`, for the period with this number, from 0; empty if there is none."""
    found = []
    published = {step.word("say"): step.number("qos") for step in conversation if step.verb == "publish"}
    # Several messages may be empty. Where they are in the order, their text does not tell.
    empty = {step.number("qos") for step in conversation if step.verb == "publish" and step.word("say") == EMPTY}
    if len(empty) > 1:
        published[EMPTY] = MIXED
    watched = [name for name in mine if name.startswith("node")]
    for who in sorted({*expected, *mine} - {*watched, "node1"}):
        is_free, spare = _free_for(who, conversation, period), _spare_for(who, conversation)
        found += [f"{who}: {one}" for one in _of_one(expected.get(who, []), mine.get(who, []), published, is_free, spare)]
    # The reference has one node.
    for who in watched:
        found += [f"all that {who} hands out: {one}" for one in _of_one(expected["node1"], mine[who], published)]
    leaving, left = _members(conversation, period)
    if leaving and not left:
        # Whether the last member had a message when it left, nobody can say.
        return found
    return found + _of_groups(expected, mine, _too_large_for_some(conversation), bool(leaving) or _is_stuck(conversation, conversation))


Free = Callable[[Seen], bool]


def _periods(conversation: Conversation) -> list[int]:
    """The period of each step."""
    return list(itertools.accumulate((step.pace == QUIET for step in conversation[1:]), initial=0))


def _free_for(who: str, conversation: Conversation, period: int) -> Free:
    """What a client may see or not.

    - What it has published itself and finds retained when it subscribes with No Local: [3.8.3-3] forbids it and [3.3.1-9] asks for it.
    - What is on its way to it when it closes, and whether that comes again on its next connection: nobody can say what was first.
    - A PUBLISH of QoS 2 that comes again with DUP under its packet id, since the PUBREC was not yet safe when the connection broke: for the client it is
      the same message [4.3.3].
    - With Mosquitto 2.0.11, a message that is larger than the client takes keeps its place in the window, though it is as good as delivered
      [3.1.2-25]: behind it, a client with a small Receive Maximum gets nothing above QoS 0.
    - What a full window holds back while the client acknowledges nothing: Mosquitto sends a copy for each matching subscription, and those of QoS 0
      at once; one copy with the highest QoS waits for room [3.3.4-2, 3.3.4-9].
    """
    steps = [step for step in conversation if step.client == who[0]]
    own = {(step.word("topic"), step.word("say")) for step in steps if step.verb == "publish" and step.number("retain")}
    own |= {(step.word("will"), step.word("will_say")) for step in steps if step.verb == "connect" and step.number("will_retain")}
    connection, is_hasty, was_hasty = 0, False, False
    # What may have been on its way when the last connection closed.
    said: set[str] = set()
    for index, (step, number) in enumerate(zip(conversation, _periods(conversation))):
        if step.client != who[0]:
            continue
        connection += step.verb == "connect"
        if step.pace != QUIET and (step.verb in CLOSING or step.verb == "connect"):
            # A newer connection closes the older one, too.
            closed = connection - (step.verb == "connect")
            is_hasty |= closed == int(who[1:]) and number <= period
            if closed == int(who[1:]) - 1:
                was_hasty = True
                said |= {before.word(name) for before in conversation[:index] for name in ("say", "will_say")}
    is_full = any(step.verb == "hold" for step in steps) and any(step.verb == "connect" and step.number("receive") for step in steps)
    is_stuck = _is_stuck(steps, conversation)
    deaf = [name for step in steps if step.verb == "subscribe" and step.number("no_local") for name in step.filters()]

    def is_free(seen: Seen) -> bool:
        message = seen.message
        if message is None:
            return was_hasty and str(seen).startswith("release")
        if message.qos == 2 and message.dup and seen.again == "again" or was_hasty and (message.dup or seen.again or message.qos and message.payload in said):
            return True
        if is_hasty or is_full or (is_stuck and message.qos):
            return True
        return message.retain and (message.topic, message.payload) in own and any(matches(name, message.topic) for name in deaf)

    return is_free


def _is_stuck(steps: list[Step] | Conversation, conversation: Conversation) -> bool:
    """Whether Mosquitto may hold back what comes behind a message that is too large for who makes these steps."""
    limits = [step.number("size") for step in steps if step.verb == "connect" and step.number("receive") and step.number("size")]
    return any(step.verb == "publish" and limits and step.number("size") >= min(limits) for step in conversation)


class Spare(NamedTuple):
    """What a copy may have of subscriptions with QoS 0. A message that waited came for another one, and Mosquitto tells only of that; one copy for all
    has the identifiers of all that match [3.3.4-3], and their Retain As Published.

    And identifiers that a subscription got, or lost (`replaced`), right behind a message: which of them it has when the message is sent is free.
    One that is sent again when its subscription has `ended` matches none that could have an identifier [3.3.4-3]; Mosquitto remembers it."""

    identifiers: frozenset[int] = frozenset()
    replaced: frozenset[int] = frozenset()
    ended: frozenset[int] = frozenset()
    retain: bool = False


NOTHING_SPARE = Spare()


def _spare_for(who: str, conversation: Conversation) -> Spare:
    changes = [step for step in conversation if step.client == who[0] and step.verb in ("subscribe", "unsubscribe")]
    steps = [step for step in changes if step.verb == "subscribe"]
    ended = [before for at, step in enumerate(changes) if step.verb == "unsubscribe" for before in changes[:at] if {*before.filters()} & {*step.filters()}]
    without_qos = [step for step in steps if not step.number("qos")]
    hasty = [step for step in steps if step.pace != QUIET]
    replaced = [before for at, step in enumerate(steps) if step in hasty for before in steps[:at] if {*before.filters()} & {*step.filters()}]
    identifiers = (frozenset(step.number("id") for step in some) for some in (without_qos + hasty, replaced, ended))
    return Spare(*identifiers, any(step.number("as_published") for step in without_qos))


def _of_one(expected: list[Seen], mine: list[Seen], published: dict[str, int], is_free: Free | None = None, spare: Spare = NOTHING_SPARE) -> list[str]:
    """Of a client, or without `is_free` of a watcher, who sees all messages."""
    found = []
    answers = [_answers([one for one in side if not (is_free and is_free(one))]) for side in (expected, mine)]
    found += [f"there is no: {one}" for one in answers[0] - answers[1]] + [f"too much: {one}" for one in answers[1] - answers[0]]
    all_theirs, all_ours = _copies(expected, is_free is None), _copies(mine, is_free is None)
    if is_free:
        expected, mine = ([one for one in side if not is_free(one)] for side in (expected, mine))
    theirs, ours = _copies(expected, is_free is None), _copies(mine, is_free is None)
    for key in theirs.keys() - all_ours.keys():
        found.append(f"missing: {theirs[key][0]}")
    for key in ours.keys() - all_theirs.keys():
        found.append(f"too much: {ours[key][0]}")
    # One of two copies may be free: then the other says nothing of what it has to be.
    both = theirs.keys() & ours.keys()
    theirs, ours = ({key: copies for key, copies in side.items() if key in both} for side in (theirs, ours))
    if not found:
        for key, copies in ours.items():
            if theirs[key] == all_theirs[key] and copies == all_ours[key]:
                found += _of_message(theirs[key], copies, spare)
    if not found:
        found += _of_order(theirs, ours, published)
    return found


def _answers(side: list[Seen]) -> Counter[str]:
    """Of several copies of a message, each is released."""
    answers = Counter(str(one) for one in side if not one.message)
    return Counter({answer: 1 if answer.startswith("release") else count for answer, count in answers.items()})


def _copies(side: list[Seen], shared: bool) -> dict[tuple[str, str], list[Seen]]:
    """By message, in the order in which the first copy of each came."""
    copies = defaultdict(list)
    for seen in side:
        if seen.message and (shared or not is_shared(seen.message.topic)):
            copies[seen.message.topic, seen.message.payload].append(seen)
    return copies


def _of_message(theirs: list[Seen], ours: list[Seen], spare: Spare) -> list[str]:
    """Where several subscriptions match, a server may send one copy or one for each [3.3.4-2, 3.3.5]: one has the highest QoS and all identifiers."""
    found = []
    if len(ours) > len(theirs):
        found.append(f"{len(ours)} times, not {len(theirs)}: {ours[0]}")
    forgotten = spare.replaced | spare.ended if _again(ours) else spare.replaced
    wanted, found_ones = ({*_identifiers(side)} - forgotten for side in (theirs, ours))
    if wanted - spare.identifiers != found_ones - spare.identifiers or wanted - found_ones:
        found.append(f"subscription identifiers {_identifiers(ours)}, not {_identifiers(theirs)}: {ours[0]}")
    for name, of in (("QoS", _qos), ("properties", _properties)):
        if of(theirs) != of(ours):
            found.append(f"{name} {of(ours)}, not {of(theirs)}: {ours[0]}")
    # Of several copies, each was repeated, or not.
    if _again(theirs) != _again(ours) and not (len(ours) < len(theirs) and {*_again(ours)} <= {*_again(theirs)}):
        found.append(f"repeat {_again(ours)}, not {_again(theirs)}: {ours[0]}")
    if not _retained(ours) <= _retained(theirs) and not (spare.retain and _retained(ours) == {True}):
        found.append(f"RETAIN {_retained(ours)}, not {_retained(theirs)}: {ours[0]}")
    return found


def _qos(copies: list[Seen]) -> int:
    return max(one.message.qos for one in copies if one.message)


def _identifiers(copies: list[Seen]) -> list[int]:
    return sorted({number for one in copies if one.message for number in one.message.subscriptions})


def _properties(copies: list[Seen]) -> list[str]:
    return sorted({str((one.message.expires, one.message.others)) for one in copies if one.message})


def _again(copies: list[Seen]) -> list[str]:
    # DUP says something only of what the client has received before [3.3.1-1].
    return sorted({f"{one.again}, dup {one.message.dup}" for one in copies if one.message and one.again})


def _retained(copies: list[Seen]) -> set[bool]:
    return {one.message.retain for one in copies if one.message}


def _of_order(theirs: dict[tuple[str, str], list[Seen]], ours: dict[tuple[str, str], list[Seen]], published: dict[str, int]) -> list[str]:
    """There is one for the messages of a topic that were published, and are delivered, with the same QoS [4.6]. What is retained has no place in it."""
    retained = {key for side in (theirs, ours) for key, copies in side.items() if True in _retained(copies)}
    sequences = []
    for side in (theirs, ours):
        sequence = defaultdict(list)
        for (topic, payload), copies in side.items():
            if published.get(payload) == MIXED or (topic, payload) in retained:
                continue
            sequence[topic, published.get(payload, -1), _qos(copies)].append(payload)
        sequences.append(sequence)
    return [f"order of {key[0]}: {' '.join(sequences[1][key])}, not {' '.join(wanted)}" for key, wanted in sequences[0].items() if sequences[1][key] != wanted]


def _members(conversation: Conversation, period: int) -> tuple[set[str], set[str]]:
    """Of share groups: who leaves one in this period, and who is still there when it ends."""
    members, leaving = set(), set()
    for step, number in zip(conversation, _periods(conversation)):
        if number > period:
            break
        if step.client in members and (step.verb in CLOSING or step.verb == "connect"):
            members.discard(step.client)
            if number == period:
                leaving.add(step.client)
        if step.verb == "subscribe" and any(name.startswith("$share/") for name in step.filters()):
            members.add(step.client)
    return leaving, members


def _too_large_for_some(conversation: Conversation) -> set[tuple[str, str]]:
    """Messages by topic and text. If such a one is for a group, whether it goes to a member that takes it or to nobody is free [3.1.2.11.4]."""
    limits = [step.number("size") for step in conversation if step.verb == "connect" and step.number("size")]
    large = [step for step in conversation if step.verb == "publish" and limits and step.number("size") >= min(limits)]
    return {(step.word("topic"), step.word("say")) for step in large}


def _of_groups(expected: Period, mine: Period, free: set[tuple[str, str]], are_more_free: bool) -> list[str]:
    """Which member of a group gets a message is free [4.8.2], and so is its QoS, which is that of the member's subscription.

    What a member had when it left goes to another, also to one that has just come; and Mosquitto gives a member nothing behind a message that is too large for it.
    """
    sides = []
    for side in (expected, mine):
        # Only a subscription that is not shared is told what is retained [3.3.1.3]; Mosquitto 2.0.11 tells others, too.
        sides.append(Counter((one.message.topic, one.message.payload) for who, seen in side.items() if not who.startswith("node")
                             for one in seen if one.message and is_shared(one.message.topic) and not (one.message.retain and side is expected)
                             and (one.message.topic, one.message.payload) not in free))
    found = [f"no member of a share group got {topic} {payload}" for topic, payload in (sides[0] - sides[1])]
    if are_more_free:
        return found
    return found + [f"one member too many of a share group got {topic} {payload}" for topic, payload in (sides[1] - sides[0])]
