"""What has to hold of the messenger, judged by what its devices, its people and those who read along have noted."""

import json
import os
import time
from collections import Counter, defaultdict

import jwt
import paho.mqtt.client as mqtt

from clients import Patient
from messenger_phones import text_of
from report import check, wait_until

# A message that was acknowledged must have arrived after this where somebody is there, also on a busy machine.
ARRIVES_WITHIN_S = 5
PRESENCE_WITHIN_S = 2
# On a machine that others keep busy, too, each of the processes on the way has to wait for a processor.
PRESENCE_WHEN_BUSY_S = 20
BUSY = 4  # Processes that want to run, for each processor. The suite alone makes about half of it.
DOWN_AFTER_S = 10


def token(service, name, *topics, actions=("subscribe",)):
    rules = [{"action": action, "topic": topic} for topic in topics for action in actions]
    claims = {"sub": name, "client": name, "aud": "messenger", "exp": int(time.time()) + 3600, "acl": rules}
    return jwt.encode(claims, (service.home / "token.key").read_text(), "HS256")


class Observer:
    """A client without a persistent session that reads all chats on one node."""

    def __init__(self, service, node, version):
        self.name = f"observer-{node.name}"
        self.got = defaultdict(list)  # topic -> (sender, key) as they came
        self.client = Patient(self.name, [node.mqtt], ["chat/+"], version, self.received, user=(self.name, token(service, self.name, "chat/+")))

    def received(self, _client, message, _at):
        sender, _, key = message.payload.decode().partition(" says ")
        self.got[message.topic].append((sender, key))


class Events:
    """Records the broker's presence and push events, with a persistent session."""

    def __init__(self, service):
        self.pushes = []
        self.online = defaultdict(list)  # user -> (when, whether)
        self.connected = defaultdict(set)  # user -> clients
        self.client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, "events", clean_session=False)
        self.client.username_pw_set("events", token(service, "events", "$events/#"))
        self.client.reconnect_delay_set(0.1, 0.5)
        granted = []
        self.client.on_message, self.client.on_subscribe = self.received, lambda _client, _data, _id, codes, _properties: granted.extend(codes)
        self.client.connect("127.0.0.1", service.phones.port)
        self.client.subscribe([("$events/presence/+", 1), ("$events/push/+", 1)])
        self.client.loop_start()
        wait_until("events are subscribed to", 30, lambda: granted == [1, 1])

    def received(self, _client, _data, message):
        content = json.loads(message.payload)
        if message.topic.startswith("$events/push/"):
            self.pushes.append(content)
        for event in content.get("events", []):
            clients = self.connected[event["user"]]
            (clients.add if event["event"] == "connected" else clients.discard)(event["client"])
            self.online[event["user"]].append((time.monotonic(), bool(clients)))

    def close(self):
        self.client.disconnect()
        self.client.loop_stop()


def messages(said, devices):
    """Each message has its publisher as the verified sender and one id, and comes in the order of the ids."""
    for device in devices:
        wrong = [name for name, stamp in device.got.items() if name not in said or said[name][0] != stamp]
        check(not wrong, f"{device.client} got messages that were not published with this sender and id: {wrong[:3]}")
        check(not device.doubles, f"{device.client} got duplicates: {device.doubles[:3]}")
        last = {}
        for name, stamp in device.got.items():
            check(last.get(name[0], "") < stamp, f"{device.client} got {stamp} of {name[0]} after {last.get(name[0])}")
            last[name[0]] = stamp
    return f"{len(said)} messages, {sum(len(device.got) for device in devices)} deliveries"


def observed(said, observers):
    """Without a session: whoever was there all the time has each message, in order; nobody has one twice that was published once."""
    owed = 0
    for observer in observers:
        got = {topic: Counter(names) for topic, names in observer.got.items()}
        for (topic, sender, key), (_, first, answered) in said.items():
            times = got.get(topic, {}).get((sender, key), 0)
            check(times <= 1, f"{observer.name} got {key} {times} times")
            if observer.client.was_there(first, answered + ARRIVES_WITHIN_S):
                owed += 1
                check(times == 1, f"{observer.name} misses {key} of {topic}")
        for topic, names in observer.got.items():
            order = [said[topic, *name][0] for name in names if (topic, *name) in said]
            check(order == sorted(order), f"{observer.name} got {topic} out of order")
    return f"{owed} deliveries to who reads along"


def pushes(world):
    """Events name only members, and skip the sender and muted chats. Notifications have the message's preview."""
    names = {(name[0], stamp): name for name, (stamp, _, _) in world.said.items()}
    topics, devices = {topic for topic, _ in names}, world.fleet.devices
    muted_topics, in_muted, named = {topic for _, topic in world.muted}, 0, set()
    for event in [event for event in world.events.pushes if event["topic"] in topics]:
        name = names[event["topic"], event["id"]]
        check((event["sender"], event["payload"]) == (name[1], text_of(name)), f"the event for {name} is {event}")
        _, first, done = world.said[name]
        in_muted += name[0] in muted_topics
        for user in event["users"]:
            stays = world.oracle.stays[user][name[0]]
            check(any(stay.joining <= done and first <= stay.left for stay in stays), f"the event for {name} names {user}, who was no member: {stays}")
            check(user != name[1] and (user, name[0]) not in world.muted, f"{user} is the sender or has muted the chat: {event}")
    for shown in world.push.shown:
        if shown["collapse_id"] in topics:
            name, user = names[shown["collapse_id"], shown["id"]], devices[shown["to"]].user
            title = f"chat of {world.owners[name[0].removeprefix('chat/')]}"
            check((shown["title"], shown["body"]) == (title, f"{name[1]}: {text_of(name)}"), f"the notification for {name} is {shown}")
            check(user != name[1] and (user, name[0]) not in world.muted, f"{user} is the sender or has muted the chat: {shown}")
            named.add(user)
    check(named and in_muted, f"the run proves too little: {len(named)} users notified, {in_muted} events in muted chats")
    return f"{len(world.push.shown)} notifications, {in_muted} events in muted chats"


def presence(devices, events, kills, now):
    """What everybody is told of a user is never older than it may be, for each of the user's devices."""
    by_user = defaultdict(list)
    for device in devices:
        by_user[device.user].append(device.connections)
    told_times, late = 0, []
    load = os.getloadavg()[0] / os.cpu_count()
    within = PRESENCE_WHEN_BUSY_S if load > BUSY else PRESENCE_WITHIN_S
    for user, connections in by_user.items():
        # It is wrong to say "offline" while one of the devices has been there for long enough, and "online" while all have been away for so long.
        known_on = [(one.accepted, one.left) for device in connections for one in device]
        known_off = [(float("-inf"), float("inf"))]
        for device in connections:
            known_off = common(known_off, away(device, kills))
        told = [(float("-inf"), False), *events.online[user]]
        for (at, is_online), until in zip(told, [at for at, _ in told[1:]] + [now], strict=True):
            told_times += 1
            for since, upto in common([(at, until)], known_off if is_online else known_on):
                late.append((upto - since, f"{user} was reported {'on' if is_online else 'off'}line for {upto - since:.1f} s more"))
    late.sort(reverse=True)
    wrong = [what for seconds, what in late if seconds > within]
    check(not wrong, f"{len(wrong)} of {told_times} times: {'; '.join(wrong[:5])}")
    worst = late[0][0] if late else 0
    return f"told {told_times} times, at most {worst:.1f} s late; {load:.1f} processes for each processor"


def away(connections, kills):
    """When it is to be known that a device is away. What a dead node knew is known when it is declared dead."""
    since = float("-inf")
    for one in connections:
        yield since, one.began
        has_died = any(abs(one.ended - at) < 1.5 for at in kills)
        since = one.ended + (DOWN_AFTER_S if has_died else 0)
    yield since, float("inf")


def common(some, others):
    """The times that are in both lists of intervals."""
    others = list(others)
    both = [(max(a, c), min(b, d)) for a, b in some for c, d in others]
    return [(since, until) for since, until in both if since < until]
