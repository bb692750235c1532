"""The users of the messenger, their devices and chats, and what they do."""

import contextlib
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

from kit.chats import marker_path
from messaging.messenger.history import LongChat
from messaging.messenger.members import ALL_WITHIN_S, Oracle, Stay, churn
from messaging.messenger.observers import Events, Observer
from messaging.messenger.phones import Fleet
from messaging.messenger.service import Person
from report import Failure, check, wait_until

WRITERS_MAX = 10
# Threads that change members, with three users each.
CHURNERS_MAX = 8
# Messages per second of each writer, about.
RATE = 1.2


class World:
    """Users, their devices and chats, and what was said."""

    def __init__(self, service, push, random):
        self.service, self.push, self.random = service, push, random
        self.fleet = Fleet(service.phones_port, random.random())
        push.wake = self.fleet.push
        self.members = {}  # chat -> the users that never leave it
        self.owners = {}
        self.muted = set()  # (user, topic)
        self.read = {}  # (user, topic) -> the id of its read marker
        self.said = {}  # (topic, sender, key) -> (id, first sent, answered)
        self.oracle = Oracle(self.said)
        self.events = Events(service)
        self.long_chat = LongChat(service)
        self.observers, self.kills = [], []

    def settle_in(self, users):
        """Each user has two devices; every fourth has a tablet that is always on. All are in one large chat, which some mute, and there are small ones."""
        names = [f"user{number:03}" for number in range(users)]
        with ThreadPoolExecutor(16) as pool:
            self.people = dict(zip(names, pool.map(lambda name: Person(self.service, name), names), strict=True))
            owners = self.random.sample(names[::4], users // 5)
            list(pool.map(self.found, owners, [self.random.sample(names, 6) for _ in owners]))
            large = self.found(names[0], names)
            for name in names[1::3]:
                self.mute(large, name)
            list(pool.map(self.add_device, names * 2, [True] * users + [number % 4 != 0 for number in range(users)]))
        self.writers = min(WRITERS_MAX, users // 4)
        self.churners = min(CHURNERS_MAX, users // 5)
        can_join = [name for name in names[1:] if any(name not in members for members in self.members.values())]
        self.churning = self.random.sample(can_join, 3 * self.churners)

    def found(self, owner, members):
        stay = Stay(time.monotonic())
        chat = self.people[owner].ask("POST", "/api/chats", name=f"chat of {owner}")["id"]
        stay.joined = time.monotonic()
        self.oracle.stays[owner][f"chat/{chat}"].append(stay)
        self.owners[chat] = owner
        self.join(chat, sorted(set(members) - {owner}))
        self.members[chat] = sorted({owner, *members})
        return chat

    def join(self, chat, names):
        joining = time.monotonic()
        self.people[self.owners[chat]].insist("POST", f"/api/chats/{chat}/members", names=names)
        for name in names:
            self.oracle.stays[name][f"chat/{chat}"].append(Stay(joining, time.monotonic()))

    def leave(self, chat, name):
        stay = self.oracle.stays[name][f"chat/{chat}"][-1]
        stay.leaving = time.monotonic()
        self.people[name].insist("DELETE", f"/api/chats/{chat}/members/me")
        stay.left = time.monotonic()

    def mute(self, chat, name):
        self.service.cluster.nodes[0].api.call("PUT", marker_path(name, f"chat/{chat}"), {"muted_until_ms": int(time.time() + 3600) * 1000})
        self.muted.add((name, f"chat/{chat}"))

    def add_device(self, name, is_phone):
        person = self.people[name]
        device = self.fleet.add(name, is_phone, lambda client: person.ask("POST", "/api/token", client=client))
        if is_phone:
            person.ask("PUT", "/api/push", address=device.client)

    def devices_of(self, name):
        return [device for device in self.fleet.devices.copy().values() if device.user == name]

    def observe(self):
        """On each node, somebody without a session reads everything."""
        nodes = self.service.cluster.nodes
        self.observers = [Observer(self.service, node, version) for node, version in zip(nodes, (4, 5, 4), strict=True)]
        devices = self.fleet.devices.values()
        wait_until("all devices are there", 60, lambda: all(device.connections for device in devices))
        print(f"{len(devices)} devices, clients per node {[node.status().get('clients') for node in nodes]}")

    def talk(self, seconds, meanwhile=lambda: None):
        """Many users write at the same time, while others join and leave: for `seconds`, and until `meanwhile` returns."""
        until, is_over = time.monotonic() + seconds, threading.Event()
        randoms = [type(self.random)(self.random.random()) for _ in range(self.writers + self.churners)]
        with ThreadPoolExecutor(len(randoms)) as pool:
            writers = [pool.submit(self.write, random, is_over) for random in randoms[:self.writers]]
            churners = [pool.submit(churn, self, random, self.churning[at::self.churners], is_over) for at, random in enumerate(randoms[self.writers:])]
            try:
                meanwhile()
                time.sleep(max(0, until - time.monotonic()))
            finally:
                is_over.set()
        return f"{sum(one.result() for one in writers)} messages, {sum(one.result() for one in churners)} joins and leaves"

    def write(self, random, is_over):
        written = 0
        while not is_over.is_set():
            chat = random.choice(list(self.members))
            self.say(chat, random.choice(self.members[chat]), random)
            written += 1
            time.sleep(random.uniform(0, 2 / RATE))
        return written

    def say(self, chat, sender, random, may_fail=False):
        """Publishes from one of the sender's devices, sometimes twice with one key or with a forged sender. Returns the reason code of a refusal."""
        device = max(self.devices_of(sender), key=lambda one: (not one.is_phone, one.is_awake))
        topic, key, is_forged = f"chat/{chat}", str(uuid.UUID(int=random.getrandbits(128))), random.random() < 0.2
        first = time.monotonic()
        sent = [device.publish(topic, key, random.choice((1, 2)), is_forged) for _ in range(1 + (random.random() < 0.2))]
        results = {one.result(60) for one in sent}
        check(len(results) == 1, f"retries of {key} have the results {results}")
        [result] = results
        if isinstance(result, int):
            check(may_fail, f"{sender} cannot publish to {topic}: {result:#x}")
            return result
        self.said[topic, sender, key] = (result, first, time.monotonic())
        return None

    def wait_for(self, lacks):
        """Waits until no device lacks a message."""
        lacking = []

        def is_complete():
            lacking[:] = [(device, name) for device in self.fleet.devices.values() for name in lacks(device)]
            return not lacking

        with contextlib.suppress(Failure):
            wait_until("all messages have arrived", ALL_WITHIN_S, is_complete, every=0.5)
        check(not lacking, f"{len(lacking)} deliveries are missing: {[self.oracle.describe(*one) for one in lacking[:3]]}")

    def settle(self):
        """Push notifications alone bring each chat's last message to all phones, except those of its sender and in muted chats."""
        last = {name[0]: name for name in sorted(self.said, key=self.said.get)}
        self.wait_for(
            lambda device: [
                name for name in self.oracle.missing(device) if last[name[0]] == name and name[1] != device.user and (device.user, name[0]) not in self.muted
            ]
        )

    def close(self):
        self.fleet.close()
        self.events.close()
        for observer in self.observers:
            observer.close()
