"""The users talk during the faults. The later tests judge what the devices, the observers and the push service have recorded."""

import contextlib
import os
import time
from collections import Counter, defaultdict

import pytest

import disks
import packets
from kit.chats import marker_path
from kit.mqtt.blocking import Client
from messaging.messenger import history
from messaging.messenger.faults import faults_of, lose_power, wipe
from messaging.messenger.members import ALL_WITHIN_S
from messaging.messenger.phones import text_of
from messaging.messenger.service import Person
from report import Failure, wait_until

pytestmark = [pytest.mark.default, pytest.mark.timeout(900)]

# A message that was acknowledged must have arrived after this where somebody is there, also on a busy machine.
ARRIVES_WITHIN_S = 5
PRESENCE_WITHIN_S = 2
# On a machine that others keep busy, too, each of the processes on the way has to wait for a processor.
PRESENCE_WHEN_BUSY_S = 20
BUSY = 4  # Processes that want to run, for each processor. The suite alone makes about half of it.
DOWN_AFTER_S = 10


def test_a_member_cannot_read_other_chats_and_publishes_only_text(service):
    """A user reads only their own chats, live and from history. The service's check lets only text through."""
    person = Person(service, "mallory")
    chat = person.ask("POST", "/api/chats", name="chat")["id"]
    topic, access = f"chat/{chat}", person.ask("POST", "/api/token", client=None)
    other = "chat/" + Person(service, "stranger").ask("POST", "/api/chats", name="other chat")["id"]
    assert person.ask("GET", "/api/names") == {topic: "chat"}
    with contextlib.closing(Client(service.phones_port, access["client"], username="mallory", password=access["token"])) as device:
        device.send(packets.subscribe(["chat/+", other, "user/stranger", "$events/push/+"]))
        codes = device.receive(packets.SUBACK).payload
        assert codes == b"\x87" * 4, f"SUBACK {codes.hex()}"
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
                assert b"no id" not in packet.payload, "a message at QoS 0 is delivered"
            reason = "without RETAIN" if retain else "a message is a text"
            assert packet.code == code and (not code or reason in packet.reason()), f"{payload[:20]} gets {packet}"
    with contextlib.closing((device := history.Device(service, "mallory", access["client"], access["token"])).raw):
        stored = [(one["sender"], one["payload"]) for one in device.ask(topic)["messages"]]
        assert stored == [("mallory", text) for text in ("good \U0001f600", "no key")], f"the history is {stored}"
        for request in (f"$history/{other}", f"$chats/{other}"):
            device.raw.send(packets.publish(request, b'{"readers": true}' if "$chats" in request else b""))
            response = device.receive()
            assert response.get("code") == "not_authorized", f"{request} gets {response}"


def talk(world, seconds, meanwhile=lambda: None):
    print(world.talk(seconds, meanwhile))
    world.settle()
    world.service.check_runs()
    assert not world.fleet.errors, world.fleet.errors[:3]


def test_users_talk_join_and_leave(world, long):
    talk(world, 10 if long else 5)


def test_users_mark_chats_as_read(world):
    """One member of each chat reads it up to some message."""
    for chat, members in world.members.items():
        if ids := sorted(stamp for name, (stamp, _, _) in world.said.items() if name[0] == f"chat/{chat}"):
            name, read = world.random.choice(members), world.random.choice(ids)
            world.random.choice(world.service.cluster.nodes).api.call("PUT", marker_path(name, f"chat/{chat}"), {"read": read})
            world.read[name, f"chat/{chat}"] = read
    print(f"{len(world.read)} markers")


def test_users_talk_while_processes_are_killed(world, long):
    def disturb():
        for name, fault in faults_of(world.random, long):
            time.sleep(4)
            print(name)
            fault(world)
        time.sleep(2)

    talk(world, 0, disturb)


@pytest.mark.long
def test_presence_events_come_in_time(world):
    """What everybody is told of a user is never older than it may be, for each of the user's devices."""
    now = time.monotonic()
    by_user = defaultdict(list)
    for device in world.fleet.devices.values():
        by_user[device.user].append(device.connections)
    told_times, late = 0, []
    load = os.getloadavg()[0] / os.cpu_count()
    within = PRESENCE_WHEN_BUSY_S if load > BUSY else PRESENCE_WITHIN_S
    for user, connections in by_user.items():
        # It is wrong to say "offline" while one of the devices has been there for long enough, and "online" while all have been away for so long.
        known_on = [(one.accepted, one.left) for device in connections for one in device]
        known_off = [(float("-inf"), float("inf"))]
        for device in connections:
            known_off = common(known_off, away(device, world.kills))
        told = [(float("-inf"), False), *world.events.online[user]]
        for (at, is_online), until in zip(told, [at for at, _ in told[1:]] + [now], strict=True):
            told_times += 1
            for since, upto in common([(at, until)], known_off if is_online else known_on):
                late.append((upto - since, f"{user} was reported {'on' if is_online else 'off'}line for {upto - since:.1f} s more"))
    late.sort(reverse=True)
    wrong = [what for seconds, what in late if seconds > within]
    assert not wrong, f"{len(wrong)} of {told_times} times: {'; '.join(wrong[:5])}"
    worst = late[0][0] if late else 0
    print(f"told {told_times} times, at most {worst:.1f} s late; {load:.1f} processes for each processor")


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


@pytest.mark.long
def test_users_talk_while_a_node_is_wiped_and_then_all_lose_power(world):
    def disturb():
        wipe(world)
        lose_power(world)
        time.sleep(3)

    talk(world, 0, disturb)
    if not world.service.disks:
        pytest.skip(f"the nodes were killed, but did not lose power: {disks.why_not()}")


def test_each_device_has_the_messages_of_its_memberships_and_no_others(world):
    """Phones that were not notified are opened by their users."""

    def lacks(device):
        if missing := world.oracle.missing(device):
            device.wake()
        return missing

    # A leaked message may be queued for a phone that misses nothing.
    visits = {device: len(device.connections) for name in world.churning for device in world.devices_of(name) if not device.is_awake}
    for device in visits:
        device.wake()
    wait_until("the phones have connected", ALL_WITHIN_S, lambda: all(len(device.connections) > before for device, before in visits.items()))
    time.sleep(1)
    with contextlib.suppress(Failure):
        world.wait_for(lacks)
    print(world.oracle.judge(world.fleet.devices.values()))


def test_messages_have_their_verified_sender_and_one_id_and_come_in_order(world):
    """Each message has its publisher as the verified sender and one id, and comes in the order of the ids."""
    said = world.said
    devices = world.fleet.devices.values()
    for device in devices:
        wrong = [name for name, stamp in device.got.items() if name not in said or said[name][0] != stamp]
        assert not wrong, f"{device.client} got messages that were not published with this sender and id: {wrong[:3]}"
        assert not device.doubles, f"{device.client} got duplicates: {device.doubles[:3]}"
        last = {}
        for name, stamp in device.got.items():
            assert last.get(name[0], "") < stamp, f"{device.client} got {stamp} of {name[0]} after {last.get(name[0])}"
            last[name[0]] = stamp
    print(f"{len(said)} messages, {sum(len(device.got) for device in devices)} deliveries")


def test_an_observer_without_a_session_misses_nothing_while_it_is_connected(world):
    """Without a session: whoever was there all the time has each message, in order; nobody has one twice that was published once."""
    said = world.said
    owed = 0
    for observer in world.observers:
        arrivals = observer.names()
        got = {topic: Counter(names) for topic, names in arrivals.items()}
        for (topic, sender, key), (_, first, answered) in said.items():
            times = got.get(topic, {}).get((sender, key), 0)
            assert times <= 1, f"{observer.name} got {key} {times} times"
            if observer.was_subscribed(first, answered + ARRIVES_WITHIN_S):
                owed += 1
                assert times == 1, f"{observer.name} misses {key} of {topic}"
        for topic, names in arrivals.items():
            order = [said[topic, *name][0] for name in names if (topic, *name) in said]
            assert order == sorted(order), f"{observer.name} got {topic} out of order"
    assert owed, "no observer was subscribed"
    print(f"{owed} deliveries to the observers")


def test_notifications_have_a_preview_and_skip_former_members_the_sender_and_muted_chats(world):
    """Events name only members, and skip the sender and muted chats. Notifications have the message's preview."""
    names = {(name[0], stamp): name for name, (stamp, _, _) in world.said.items()}
    topics, devices = {topic for topic, _ in names}, world.fleet.devices
    muted_topics, in_muted, named = {topic for _, topic in world.muted}, 0, set()
    for event in [event for event in world.events.pushes if event["topic"] in topics]:
        name = names[event["topic"], event["id"]]
        assert (event["sender"], event["payload"]) == (name[1], text_of(name)), f"the event for {name} is {event}"
        _, first, done = world.said[name]
        in_muted += name[0] in muted_topics
        for user in event["users"]:
            stays = world.oracle.stays[user][name[0]]
            assert any(stay.joining <= done and first <= stay.left for stay in stays), f"the event for {name} names {user}, who was no member: {stays}"
            assert user != name[1] and (user, name[0]) not in world.muted, f"{user} is the sender or has muted the chat: {event}"
    for shown in world.push.shown:
        if shown.get("collapse_id") in topics:
            name, user = names[shown["collapse_id"], shown["id"]], devices[shown["to"]].user
            title = f"chat of {world.owners[name[0].removeprefix('chat/')]}"
            assert (shown["title"], shown["body"]) == (title, f"{name[1]}: {text_of(name)}"), f"the notification for {name} is {shown}"
            assert user != name[1] and (user, name[0]) not in world.muted, f"{user} is the sender or has muted the chat: {shown}"
            named.add(user)
    assert named and in_muted, f"the run proves too little: {len(named)} users notified, {in_muted} events in muted chats"
    print(f"{len(world.push.shown)} notifications, {in_muted} events in muted chats")
