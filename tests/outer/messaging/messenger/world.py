#!/usr/bin/env python3
"""The messenger of docs/tutorials/messenger.md with devices that sleep and wake, while nodes and the push webhook are killed and restarted.

    tests/outer/messenger.py --magpie target/release/magpie [--long] [--seed N] [--users N]

Devices publish directly, and users join and leave chats all the time. messenger_members.py decides which messages each device must and must not have. The suite
also checks senders, order, push notifications, presence events, chat lists and the history, the last two also after a node is wiped and all lose power.
The seed chooses the writers, the changes of members, and the faults. Without --long there are few users, and the only fault is one killed node.
"""

import argparse
import contextlib
import shutil
import signal
import sys
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import disks
import messenger_alone
import messenger_checks as checks
import messenger_history as history
import packets
from durable_faults import state_of_process
from kit.mqtt.blocking import Client
from messenger_members import ALL_WITHIN_S, Oracle, Stay, churn
from messenger_phones import Fleet, PushService
from messenger_service import Person, Service
from nodes import STEADY
from report import Failure, Suite, check, wait_until

WRITERS_MAX = 10
# Threads that change members, with three users each.
CHURNERS_MAX = 8
# Messages per second of each writer, about.
RATE = 1.2
# All devices come from the address of the load balancer.
ONE_ADDRESS = {"MAGPIE_MAX_CONNECT_RATE_PER_ADDRESS": "0"}


class World:
    """Users, their devices and chats, and what was said."""

    def __init__(self, service, push, random):
        self.service, self.push, self.random = service, push, random
        self.fleet = Fleet(service.phones.port, random.random())
        push.wake = self.fleet.push
        self.members = {}  # chat -> the users that never leave it
        self.owners = {}
        self.muted = set()  # (user, topic)
        self.read = {}  # (user, topic) -> the id of its read marker
        self.said = {}  # (topic, sender, key) -> (id, first sent, answered)
        self.oracle = Oracle(self.said)
        self.events = checks.Events(service)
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

    def fill_long_chat(self, messages):
        self.long_chat = history.LongChat(self.service)
        self.long_chat.write(messages)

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
        history.call(self.service.cluster.nodes[0], "PUT", f"/users/{name}/chats/chat%2F{chat}", {"muted_until_ms": int(time.time() + 3600) * 1000})
        self.muted.add((name, f"chat/{chat}"))

    def mark_read(self) -> str:
        """One member of each chat reads it up to some message."""
        for chat, members in self.members.items():
            if ids := sorted(stamp for name, (stamp, _, _) in self.said.items() if name[0] == f"chat/{chat}"):
                name, read = self.random.choice(members), self.random.choice(ids)
                history.call(self.random.choice(self.service.cluster.nodes), "PUT", f"/users/{name}/chats/chat%2F{chat}", {"read": read})
                self.read[name, f"chat/{chat}"] = read
        return f"{len(self.read)} markers"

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
        self.observers = [checks.Observer(self.service, node, version) for node, version in zip(nodes, (4, 5, 4), strict=True)]
        devices = self.fleet.devices.values()
        wait_until(
            "all devices are there", 60, lambda: all(device.connections for device in devices) and all(one.client.there.is_set() for one in self.observers)
        )
        return f"{len(devices)} devices, clients per node {[node.status().get('clients') for node in nodes]}"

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

    def judge(self):
        """Phones that were not notified are opened by their users."""

        def lacks(device):
            if missing := self.oracle.missing(device):
                device.wake()
            return missing

        # A leaked message may be queued for a phone that misses nothing.
        visits = {device: len(device.connections) for name in self.churning for device in self.devices_of(name) if not device.is_awake}
        for device in visits:
            device.wake()
        wait_until("the phones have connected", ALL_WITHIN_S, lambda: all(len(device.connections) > before for device, before in visits.items()))
        time.sleep(1)
        with contextlib.suppress(Failure):
            self.wait_for(lacks)
        return self.oracle.judge(self.fleet.devices.values())

    def disturb(self, faults):
        """One after the other, with some seconds in between."""
        for _, fault in faults:
            time.sleep(4)
            fault(self)
        time.sleep(2)

    def close(self):
        self.fleet.close()
        self.events.close()
        for observer in self.observers:
            observer.client.close()


def faults_of(random, is_long):
    """A node that is away for so long that it is declared down; one that is back at once, or is stopped in order; and the push webhook."""
    long, short = random.sample(range(3), 2)

    def killed(node, seconds):
        def fault(world):
            victim = world.service.cluster.nodes[node]
            world.fleet.node_died_at = time.monotonic()
            world.kills.append(world.fleet.node_died_at)
            victim.kill()
            time.sleep(seconds)
            victim.start()
            world.service.cluster.wait_ready()

        return f"node{node + 1} is killed for {seconds} s", fault

    def stopped(node):
        def fault(world):
            victim = world.service.cluster.nodes[node]
            victim.stop()
            victim.start()
            world.service.cluster.wait_ready()

        return f"node{node + 1} is restarted", fault

    def push_killed(world):
        program = world.service.programs[1]
        program.kill()
        time.sleep(1)
        program.start()

    if not is_long:
        return [killed(short, 3)]
    found = [killed(long, 14), random.choice((killed(short, 1), stopped(short))), ("push.py is killed", push_killed)]
    random.shuffle(found)
    return found


def wipe(world):
    """The next fault comes as soon as the new member votes, whether or not it has copied the history."""
    node = world.random.choice(world.service.cluster.nodes)
    node.kill()
    shutil.rmtree(node.directory)
    node.start()
    wait_until("the wiped node is ready", 120, node.is_ready)
    wait_until("it has all replicas", 120, lambda: len(groups := node.status()["groups"]) > 8 and all(len(group["voters"]) == 3 for group in groups), every=0.3)


def lose_power(world):
    """All nodes at once. Without loop devices, they are only killed."""
    cluster = world.service.cluster
    own_disks = world.service.disks.by_node.values() if world.service.disks else []
    for disk in own_disks:
        disk.write_canary()
    for node in cluster.nodes:
        node.signal(signal.SIGSTOP)
    wait_until("the nodes have stopped", 20, lambda: all(state_of_process(node) == "T" for node in cluster.nodes))
    for disk in own_disks:
        disk.copy()
    for node in cluster.nodes:
        node.kill()
    left = [disk.replace() for disk in own_disks]
    for node in cluster.nodes:
        node.start()
    cluster.wait_ready()
    check(not any(left), f"files that were not synced still have {left} bytes")


def misbehaving_member(service):
    """A user reads only their own chats, live and from history. The service's check lets only text through."""
    person = Person(service, "mallory")
    chat = person.ask("POST", "/api/chats", name="chat")["id"]
    topic, access = f"chat/{chat}", person.ask("POST", "/api/token", client=None)
    other = "chat/" + Person(service, "stranger").ask("POST", "/api/chats", name="other chat")["id"]
    check((names := person.ask("GET", "/api/names")) == {topic: "chat"}, f"the user sees the names {names}")
    with contextlib.closing(Client(service.phones.port, access["client"], username="mallory", password=access["token"])) as device:
        device.send(packets.subscribe(["chat/+", other, "user/stranger", "$events/push/+"]))
        codes = device.receive(packets.SUBACK).payload
        check(codes == b"\x87" * 4, f"SUBACK {codes.hex()}")
        device.send(packets.publish(topic, b"no id"))
        for key, payload, retain, code in (
            (None, b"no key", False, 0),
            ("a", b"\xff", False, 0x87),
            ("b", b"", False, 0x87),
            ("c", b"retained", True, 0x87),
            ("d", b"\x01" * 60_000, False, 0x87),
            ("\ufeff", "good \U0001f600".encode(), False, 0),
        ):
            device.send(packets.publish(topic, payload, 1, retain=retain, properties=packets.user_property("magpie-key", key) if key else b""))
            while (packet := device.receive()).kind != packets.PUBACK:
                check(b"no id" not in packet.payload, "a message at QoS 0 is delivered")
            check(packet.code == code and (not code or ("must not be retained" if retain else "a message is a text") in packet.reason()), f"{payload[:20]} gets {packet}")
    with contextlib.closing((device := history.Device(service, "mallory", access["client"], access["token"])).raw):
        stored = [(one["sender"], one["payload"]) for one in device.ask(topic)["messages"]]
        check(stored == [("mallory", text) for text in ("good \U0001f600", "no key")], f"the history is {stored}")
        for request in (f"$history/{other}", f"$chats/{other}"):
            device.raw.send(packets.publish(request, b'{"readers": true}' if "$chats" in request else b""))
            check((response := device.receive()).get("code") == "not_authorized", f"{request} gets {response}")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help="every fault, with the default timeouts and partitions")
    parser.add_argument("--users", type=int, help="at least 20; by default 20, and 200 with --long")
    parser.add_argument("--long-chat", type=int, help="the messages that a new device scrolls back through; by default 1,200, and 100,000 with --long")
    arguments = parser.parse_args()
    users = arguments.users or (200 if arguments.long else 20)
    long_chat = arguments.long_chat or (100_000 if arguments.long else 1200)
    suite = Suite("messenger", arguments.seed)
    suite.step("what fails at the broker can be done again, and one user is limited", messenger_alone.try_all)
    with contextlib.ExitStack() as ends:
        push = ends.enter_context(contextlib.closing(PushService()))
        try:
            service = ends.enter_context(Service(arguments.magpie, push.url, ONE_ADDRESS | ({} if arguments.long else STEADY)))
        except Exception as error:  # noqa: BLE001 - told as a step
            suite.step("nodes and programs start", fail, error)
            return suite.end()
        suite.step("a member cannot read other chats, and publishes only text", misbehaving_member, service)
        world = ends.enter_context(contextlib.closing(World(service, push, suite.random)))
        if (
            suite.step(f"one chat gets {long_chat} messages", world.fill_long_chat, long_chat)
            and suite.step(f"{users} users sign up, with two devices each", world.settle_in, users)
            and suite.step("all are there", world.observe)
        ):
            phases(suite, world, arguments.long)
    return suite.end()


def fail(error):
    raise error


def phases(suite, world, is_long):
    faults = faults_of(suite.random, is_long)

    def talk(seconds, meanwhile=lambda: None):
        done = world.talk(seconds, meanwhile)
        world.settle()
        world.service.check_runs()
        check(not world.fleet.errors, f"{world.fleet.errors[:3]}")
        return done

    devices = world.fleet.devices.values()
    suite.step("they talk, join and leave", talk, 10 if is_long else 5)
    suite.step("some mark chats as read", world.mark_read)
    suite.step(f"the same while {', '.join(name for name, _ in faults)}", talk, 0, lambda: world.disturb(faults))
    if is_long:
        suite.step("presence events came in time", checks.presence, devices, world.events, world.kills, time.monotonic())
        if not world.service.disks:
            suite.skip("power loss", disks.why_not())
        outage = "lose power" if world.service.disks else "are killed"
        suite.step(f"the same while a node is wiped, and then all {outage}", talk, 0, lambda: (wipe(world), lose_power(world), time.sleep(3)))
    suite.step("each device has the messages of its memberships, and no others", world.judge)
    suite.step("messages have their verified sender and one id, and come in order", checks.messages, world.said, devices)
    suite.step("who reads along without a session misses nothing while there", checks.observed, world.said, world.observers)
    suite.step("notifications have a preview, and skip former members, the sender and muted chats", checks.pushes, world)
    suite.step("chat lists have the order, newest messages, markers, mutes and unread counts", history.chat_lists, world)
    suite.step("a new device shows the newest messages, scrolls back and goes live, without a gap or duplicate", history.new_device, world)
    suite.step("on every node, each chat's history equals its acknowledged messages", history.pages, world)
    suite.step("so do each node's own files", history.files, world)
    suite.step("after a forced erasure, a deleted message is in no data directory", history.erasure, world)


if __name__ == "__main__":
    sys.exit(main())
