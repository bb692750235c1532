"""The messenger's history: on every node and in its own files, in chat lists, on a new device, and after an erasure."""

import contextlib
import itertools
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

import packets
from kit import programs
from kit.api import path
from kit.mqtt.blocking import Client
from messaging.messenger.history import WANTS, Device, messages_of, read_files
from messaging.messenger.members import NEVER
from messaging.messenger.phones import text_of
from messaging.messenger.service import Person
from report import Failure, wait_until

pytestmark = [pytest.mark.default, pytest.mark.timeout(900)]

ON_DISK_WITHIN_S = 60
SHOWN = 50


def acknowledged(world):
    chats = {f"chat/{chat}": [] for chat in world.members}
    for name, (stamp, _, _) in sorted(world.said.copy().items(), key=lambda item: item[1]):
        chats[name[0]].append((stamp, name[1], text_of(name)))
    return {**chats, world.long_chat.topic: list(world.long_chat.messages)}


def check_same(what, found, wanted):
    for at, pair in enumerate(itertools.zip_longest(found, wanted)):
        if pair[0] != pair[1]:
            raise Failure(f"{what} has {len(found)} of {len(wanted)} messages; number {at} is {pair[0]} in place of {pair[1]}")


def test_chat_lists_have_the_order_newest_messages_markers_mutes_and_unread_counts(world):
    """The markers and mutes were set before the faults."""
    chats, nodes, rows_checked = acknowledged(world), itertools.cycle(world.service.cluster.nodes), 0
    for user in world.people:
        rows = {row["topic"]: row for row in next(nodes).api.chats(user, count_max=99)["chats"]}
        joined = {topic for topic, stays in world.oracle.stays[user].items() if stays and stays[-1].left == NEVER}
        assert rows.keys() == joined, f"{user} is in {joined}, but has the list {list(rows)}"
        times = [row["newest"]["published_ms"] for row in rows.values() if row["newest"]]
        assert times == sorted(times, reverse=True), f"the list of {user} is out of order: {times}"
        for topic in [f"chat/{chat}" for chat, members in world.members.items() if user in members]:
            row, read = rows[topic], world.read.get((user, topic))
            unread = sum(stamp > (read or "") and sender != user for stamp, sender, _ in chats[topic])
            found = (row["newest"] and row["newest"]["id"], read and row["read"], row["unread"], bool(row["muted_until_ms"]))
            wanted = (chats[topic][-1][0] if chats[topic] else None, read, min(unread, 99), (user, topic) in world.muted)
            assert found == wanted, f"{user} has {row} in place of {wanted}"
            rows_checked += 1
    print(f"{rows_checked} rows")


def test_a_new_device_scrolls_back_and_goes_live_without_a_gap_or_duplicate(world):
    """While all write, a new user's first device loads its chats. Another client scrolls back, and continues with `$from/`."""
    service, long_chat = world.service, world.long_chat
    access = Person(service, "newcomer").ask("POST", "/api/token", client=None)
    for chat, owner in [*((chat, world.people[name]) for chat, name in world.owners.items()), (long_chat.id, long_chat.owner)]:
        owner.insist("POST", f"/api/chats/{chat}/members", names=["newcomer"])
    before, shown, replayed = acknowledged(world), {}, []
    member = Device(service, "newcomer", access["client"], access["token"])
    reader = Device(service, "reader", "reader", service.token_for("reader", long_chat.topic, actions=("history", "subscribe")))

    def load():
        newest = {topic: member.ask(topic, limit=SHOWN) for topic in before}
        for topic, page in newest.items():
            assert min(SHOWN, len(before[topic])) <= len(page["messages"]) <= SHOWN, f"the first page of {topic} has {len(page['messages'])} messages"
            shown[topic] = member.scroll_back(topic, page)

    def replay():
        replayed.extend(reader.scroll_back(long_chat.topic, reader.ask(long_chat.topic, limit=SHOWN)))
        reader.raw.send(packets.subscribe([f"$from/{replayed[-1][0]}/{long_chat.topic}"], qos=1))
        # Until it has caught up, and is live.
        for _ in range(5):
            reader.follow(long_chat.topic, replayed, long_chat.messages[-1:])
            time.sleep(0.1)

    def both():
        with ThreadPoolExecutor(2) as pool:
            for one in [pool.submit(load), pool.submit(replay)]:
                one.result()

    with contextlib.closing(member.raw), contextlib.closing(reader.raw):
        with long_chat.growing():
            world.talk(3, both)
        chats = acknowledged(world)
        for topic, wanted in chats.items():
            # The subscription is older than the first page, so both have the messages in between.
            live = member.follow(topic, shown[topic], wanted)
            assert live == sorted(set(live)), f"the deliveries of {topic} have duplicates or are out of order: {live}"
            overlap = len(set(live) & set(shown[topic]))
            check_same(f"{topic} on the new device", shown[topic] + live[overlap:], wanted)
        wanted = chats[long_chat.topic]
        check_same("the replay", replayed + reader.follow(long_chat.topic, replayed, wanted), wanted)
        listed = member.ask("", topics=[{"topic": topic, **({"after": old[-1][0]} if old else {})} for topic, old in before.items()], count_max=99)["topics"]
    for one, (topic, wanted) in zip(listed, chats.items(), strict=True):
        unread = len(wanted) - len(before[topic])
        found = (one["topic"], one["newest"] and one["newest"]["id"], one["count"], one["more"])
        assert found == (topic, wanted[-1][0] if wanted else None, min(unread, 99), unread > 99), f"with {unread} unread messages, the list has {one}"
    print(f"{len(shown)} chats, {len(shown[long_chat.topic])} messages scrolled back, {len(wanted) - len(replayed)} more replayed or live")


def test_the_history_on_every_node_equals_the_acknowledged_messages(world):
    chats = acknowledged(world)
    for node, (topic, wanted) in itertools.product(world.service.cluster.nodes, chats.items()):
        pages = node.api.pages(path("messages", topic), **{"limit": 1000, "from": 0})
        found = [message for page in pages for message in messages_of(page)]
        check_same(f"{topic} on {node.name}", found, wanted)
    print(f"{sum(map(len, chats.values()))} messages of {len(chats)} chats")


def test_the_files_of_every_node_have_the_acknowledged_messages(world):
    """A node with a hole serves pages from another replica, so this reads the files themselves."""
    chats = acknowledged(world)
    for node in world.service.cluster.nodes:
        until = time.monotonic() + ON_DISK_WITHIN_S
        while True:
            try:
                stored = read_files(node)
                for topic, wanted in chats.items():
                    # The properties precede the payload.
                    pairs = zip(stored[topic], wanted, strict=False)
                    found = [(sender, body[-len(text) :].decode(errors="replace")) for (_, sender, body), (*_, text) in pairs]
                    check_same(f"{topic} in the files of {node.name}", found + stored[topic][len(wanted) :], [message[1:] for message in wanted])
                break
            # The newest messages are still in the log, or a merge is replacing files.
            except (Failure, FileNotFoundError):
                if time.monotonic() > until:
                    raise
                time.sleep(1)


def test_a_deleted_message_is_in_no_data_directory_after_a_forced_erasure(world):
    """The message is in the log and in history, is queued for a phone, and was the preview of a notification."""
    service, nodes = world.service, world.service.cluster.nodes
    people = {name: Person(service, name) for name in ("regretful", "absent")}
    chat = people["regretful"].ask("POST", "/api/chats", name="chat")["id"]
    people["regretful"].ask("POST", f"/api/chats/{chat}/members", names=["absent"])
    access = {name: person.ask("POST", "/api/token", client=None) for name, person in people.items()}
    topic, secret, kept = f"chat/{chat}", f"secret {uuid.uuid4()}", f"harmless {uuid.uuid4()}"

    def connect(name):
        options = {"clean": False, "properties": packets.session_expiry(3600) + WANTS, "username": name, "password": access[name]["token"]}
        return Client(service.phones_port, access[name]["client"], **options)

    def found_in(node, text):
        """Files may vanish during the search, which is status 2."""
        done = programs.run(["grep", "-rlF", text, "."], 60, code=None, cwd=node.directory)
        return done.stdout.split() if done.returncode < 2 else found_in(node, text)

    people["absent"].ask("PUT", "/api/push", address="absent")
    connect("absent").close(in_order=True)
    with contextlib.closing(connect("regretful")) as device:
        for text in (kept, secret):
            stamp = device.publish(topic, text.encode()).user_properties()["magpie-id"]
    wait_until("the preview is pushed", 30, lambda: any(secret in shown.get("body", "") for shown in world.push.shown))
    # Erasure leaves a push event alone while it is queued, and this suite's own subscriber may be slow.
    wait_until("the event is acknowledged", 30, lambda: nodes[0].api.get("/users/events/devices")["devices"][0]["waiting_messages"] == 0)
    for node in nodes:
        wait_until(f"{node.name} has it in history", ON_DISK_WITHIN_S, lambda node=node: any("/history/" in file for file in found_in(node, secret)), every=1)
    places = sorted({file.split("/")[1] for node in nodes for file in found_in(node, secret)})

    def delete_as(user):
        with contextlib.closing(connect(user)) as device:
            device.publish(topic, b"deleted", packets.user_property("magpie-deletes", stamp))

    delete_as("absent")
    assert len(nodes[0].api.messages(topic)["messages"]) == 2, "another member has deleted the message"
    delete_as("regretful")
    for node in nodes:
        check_same(f"the chat on {node.name}", [text for *_, text in messages_of(node.api.messages(topic))], ["deleted", kept])
        [row] = node.api.get("/users/absent/chats")["chats"]
        assert (row["newest"]["payload"], row["unread"]) == (kept, 1), f"the deleted message or its notice counts in {row}"
    service.ctl("erasure", "flush")
    for node in nodes:
        assert not found_in(node, secret), f"{node.name} still has the text"
        assert found_in(node, kept), f"{node.name} has lost the other message"
    with contextlib.closing(connect("absent")) as device:
        device.send(packets.publish(topic, b"last", 1))
        queue = [device.receive(packets.PUBLISH).payload.decode() for _ in range(3)]
    assert queue == [kept, "deleted", "last"], f"the phone got {queue}"
    print(f"it was in {', '.join(places)}")
