"""Users join and leave chats all the time, and an oracle decides which messages each device must have and which it must not have.

All times are taken by the test: a message is published at some time between its first transmission and its acknowledgement.
"""

import contextlib
import time
from collections import Counter, defaultdict
from dataclasses import dataclass

from messaging.messenger.service import SETTINGS
from report import Failure, check, wait_until

NEVER = float("inf")
NOT_AUTHORIZED = 0x87
ALL_WITHIN_S = 40


@dataclass
class Stay:
    """One membership of a user in a chat, from the request to join to the response to the leave."""

    joining: float
    joined: float = NEVER
    leaving: float = NEVER
    left: float = NEVER
    # Before the leave, the devices were given time to receive the messages that were acknowledged until then.
    drained: float = -NEVER


class Oracle:
    def __init__(self, said):
        self.said = said  # (topic, sender, key) -> (id, first sent, acknowledged)
        self.stays = defaultdict(lambda: defaultdict(list))  # user -> topic -> stays

    def due(self, device, topic, stay):
        """The messages that were published after the join's response and the session's first CONNACK, and before the leave; in their order."""
        since = max(stay.joined, device.connections[0].accepted if device.connections else NEVER)
        found = [(stamp, name) for name, (stamp, first, done) in self.said.copy().items() if name[0] == topic and since <= first and done <= stay.leaving]
        return [name for _, name in sorted(found)]

    def owed(self, device, topic, stay):
        """Omits what may still have been queued at the leave. A message was not, if the device has a later one of the same stay."""
        due = self.due(device, topic, stay)
        if stay.leaving == NEVER:
            return due
        certain = [at for at, name in enumerate(due) if name in device.got or self.said[name][2] <= stay.drained]
        return due[: max(certain, default=-1) + 1]

    def all_stays(self, device):
        return [(topic, stay) for topic, stays in self.stays[device.user].items() for stay in stays]

    def missing(self, device):
        return [name for topic, stay in self.all_stays(device) for name in self.owed(device, topic, stay) if name not in device.got]

    def allows(self, device, name, connection=None):
        """Whether the message may have been published during a stay and during the session. A connection that began after the leave gets nothing of that stay."""
        if name not in self.said:
            return False
        _, first, done = self.said[name]
        began = max(first, connection.began) if connection else first
        return device.created <= done and any(stay.joining <= done and began <= stay.left for stay in self.stays[device.user][name[0]])

    def describe(self, device, name):
        now = time.monotonic()
        stays = [[round(at - now, 2) for at in (one.joining, one.joined, one.leaving, one.left)] for one in self.stays[device.user][name[0]]]
        stamp, *times = self.said.get(name, (None,))
        return f"{name}, id {stamp}, published {[round(at - now, 2) for at in times]}, stays {stays}: {device}"

    def judge(self, devices):
        lost, leaked, counts = [], [], Counter()
        for device in devices:
            lost += [self.describe(device, name) for name in self.missing(device)]
            leaked += [self.describe(device, name) for name in device.got if not self.allows(device, name, device.got_on.get(name))]
            for topic, stay in self.all_stays(device):
                counts["owed"] += len(self.owed(device, topic, stay))
                if stay.left < NEVER:
                    counts["owed before a leave"] += len(self.owed(device, topic, stay))
            left = {topic for topic, stay in self.all_stays(device) if stay.left < NEVER}
            counts["forbidden"] += sum(name[0] in left and not self.allows(device, name) for name in self.said)
        check(not lost and not leaked, f"{len(lost)} lost and {len(leaked)} leaked: {lost[:3] + leaked[:3]}")
        check(counts["owed before a leave"] and counts["forbidden"], f"the run proves too little: {counts}")
        return ", ".join(f"{count} {what}" for what, count in counts.items())


def churn(world, random, users, is_over):
    """Toggles a few memberships of these users, which no other thread changes. Returns the number of changes."""
    pairs = [(user, random.choice([chat for chat in world.members if user not in world.members[chat]])) for user in users]
    changes = 0
    while not is_over.is_set():
        user, chat = random.choice(pairs)
        stays = world.oracle.stays[user][f"chat/{chat}"]
        is_joining = not stays or stays[-1].left < NEVER
        if is_joining:
            world.join(chat, [user])
        else:
            if random.random() < 0.5:
                drain(world, user, f"chat/{chat}", stays[-1])
            world.leave(chat, user)
        changes += 1
        # The owner has a tablet, so this message follows the response at once.
        world.say(chat, world.owners[chat], random)
        if random.random() < 0.25:
            refusal = world.say(chat, user, random, may_fail=True)
            if refusal != (None if is_joining else NOT_AUTHORIZED):
                world.fleet.errors.append(f"after {'joining' if is_joining else 'leaving'} chat {chat}, {user} publishes with the error {refusal}")
        if random.random() < 0.1 and len(world.devices_of(user)) < SETTINGS["cluster"]["user_sessions_max"]:
            world.add_device(user, is_phone=True)
        time.sleep(random.uniform(0, 1))
    return changes


def drain(world, user, topic, stay):
    """Wakes the user's devices and waits for the chat's messages. The oracle reports those that do not come."""
    stay.drained = time.monotonic()
    due = {device: set(world.oracle.due(device, topic, stay)) for device in world.devices_of(user)}
    with contextlib.suppress(Failure):
        wait_until("drained", ALL_WITHIN_S, lambda: not [device.wake() for device, names in due.items() if any(name not in device.got for name in names)], every=0.2)
