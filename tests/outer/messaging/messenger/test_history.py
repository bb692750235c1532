"""The messenger's history: on every node and in its own files, in chat lists, on a new device, and after an erasure."""

import contextlib
import itertools
import json
import subprocess
import threading
import time
import urllib.request
import uuid
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING
from urllib.parse import quote

import packets
from kit.mqtt import decoding
from kit.mqtt.blocking import Client
from messenger_checks import token
from messenger_members import NEVER
from messenger_phones import text_of
from messenger_service import Person
from report import Failure, check, wait_until

if TYPE_CHECKING:
    from messenger import World

ON_DISK_WITHIN_S = 60
SHOWN = 50
WANTS = packets.user_property("magpie-want", "id") + packets.user_property("magpie-want", "sender")


def call(node, method, path, body=None):
    headers = {"Authorization": f"Bearer {node.token}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"http://{node.host}:{node.http}/api/v1{path}", body and json.dumps(body).encode(), headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=90) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        raise Failure(f"{node.name}: {method} {path}: {error.code} {error.read().decode()}") from error


class LongChat:
    """A chat that is filled through the HTTP API, because devices are rate limited. Messages are (id, sender, text) here, oldest first."""

    def __init__(self, service):
        self.service, self.owner = service, Person(service, "chronicler")
        self.id = self.owner.ask("POST", "/api/chats", name="long chat")["id"]
        self.topic, self.messages = f"chat/{self.id}", []

    def write(self, count):
        end = len(self.messages) + count
        for turn, first in enumerate(range(len(self.messages), end, 1000)):
            texts = [f"line {number}" for number in range(first, min(first + 1000, end))]
            batch = [{"topic": self.topic, "qos": 1, "sender": self.owner.name, "payload": text} for text in texts]
            results = call(self.service.cluster.nodes[turn % 3], "POST", "/publish", {"messages": batch})["results"]
            self.messages += [(result["id"], self.owner.name, text) for result, text in zip(results, texts, strict=True)]

    @contextlib.contextmanager
    def growing(self):
        is_over = threading.Event()

        def write():
            while not is_over.wait(0.02):
                self.write(3)

        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(write)
            try:
                yield
            finally:
                is_over.set()
        writing.result()


def acknowledged(world):
    chats = {f"chat/{chat}": [] for chat in world.members}
    for name, (stamp, _, _) in sorted(world.said.copy().items(), key=lambda item: item[1]):
        chats[name[0]].append((stamp, name[1], text_of(name)))
    return {**chats, world.long_chat.topic: list(world.long_chat.messages)}


def check_same(what, found, wanted):
    for at, pair in enumerate(itertools.zip_longest(found, wanted)):
        if pair[0] != pair[1]:
            raise Failure(f"{what} has {len(found)} of {len(wanted)} messages; number {at} is {pair[0]} in place of {pair[1]}")


def messages_of(page):
    return [(one["id"], one["sender"], one["payload"]) for one in page["messages"]]


def pages(world):
    chats = acknowledged(world)
    for node, (topic, wanted) in itertools.product(world.service.cluster.nodes, chats.items()):
        found, start = [], "from=0"
        while start:
            page = call(node, "GET", f"/messages/{quote(topic, safe='')}?limit=1000&{start}")
            found += messages_of(page)
            start = page["next"] and f"after={page['next']}"
        check_same(f"{topic} on {node.name}", found, wanted)
    return f"{sum(map(len, chats.values()))} messages of {len(chats)} chats"


def chat_lists(world: "World") -> str:
    """The markers and mutes were set before the faults."""
    chats, nodes, rows_checked = acknowledged(world), itertools.cycle(world.service.cluster.nodes), 0
    for user in world.people:
        rows = {row["topic"]: row for row in call(next(nodes), "GET", f"/users/{user}/chats?count_max=99")["chats"]}
        joined = {topic for topic, stays in world.oracle.stays[user].items() if stays and stays[-1].left == NEVER}
        check(rows.keys() == joined, f"{user} is in {joined}, but has the list {list(rows)}")
        times = [row["newest"]["published_ms"] for row in rows.values() if row["newest"]]
        check(times == sorted(times, reverse=True), f"the list of {user} is out of order: {times}")
        for topic in [f"chat/{chat}" for chat, members in world.members.items() if user in members]:
            row, read = rows[topic], world.read.get((user, topic))
            unread = sum(stamp > (read or "") and sender != user for stamp, sender, _ in chats[topic])
            found = (row["newest"] and row["newest"]["id"], read and row["read"], row["unread"], bool(row["muted_until_ms"]))
            wanted = (chats[topic][-1][0] if chats[topic] else None, read, min(unread, 99), (user, topic) in world.muted)
            check(found == wanted, f"{user} has {row} in place of {wanted}")
            rows_checked += 1
    return f"{rows_checked} rows"


def files(world):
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


def read_files(node):
    """(position, sender, body) by topic, oldest first. The format is in run.rs and block.rs of crates/history."""
    stored = defaultdict(list)
    # The series of a sink's backlog have the highest bit set.
    paths = [path for path in node.directory.glob("history/*/*.run") if int(path.name.partition("-")[0], 16) < 1 << 63]
    # Parsing takes seconds, in which a merge may delete files.
    for content in [path.read_bytes() for path in paths]:
        index_bytes, senders_bytes = (int.from_bytes(content[at : at + 8], "little") for at in (-72, -56))
        topics_bytes = 16 + int.from_bytes(content[-80:-72], "little") if content[-16:-8] == b"MAGPIEH2" else 0
        index_end = len(content) - 72 - topics_bytes - senders_bytes
        blocks, index = Reader(content), Reader(content[index_end - index_bytes : index_end])
        while not index.is_empty():
            block, position = Reader(blocks.take(index.varint())), 0
            _crc, _first_topic, *_bounds = index.varint(), index.text(), *(index.varint() for _ in range(4))
            while not block.is_empty():
                if length := block.varint():
                    topic = block.take(length - 1).decode()
                zigzag, _time, _flags = block.varint(), block.varint(), block.take(1)
                position += (zigzag >> 1) ^ -(zigzag & 1)
                stored[topic].append((position, block.text().decode(), block.text()))
    for messages in stored.values():
        messages.sort()
    return stored


class Reader(decoding.Reader):
    def is_empty(self):
        return self.at == len(self.content)

    def varint(self):
        check(self.at < len(self.content), "a history file ends early")
        return super().varint()

    def text(self):
        return self.take(self.varint())


class Device:
    """A connection that asks for history, and records its other deliveries by topic."""

    def __init__(self, service, user, client, password):
        self.raw = Client(service.phones.port, client, properties=WANTS, username=user, password=password)
        self.live, self.request_ids = defaultdict(list), itertools.count()

    def receive(self):
        """Takes one packet. Returns it if it is the response to a request."""
        packet = self.raw.receive()
        check(packet.kind != packets.SUBACK or packet.payload == b"\1", f"SUBACK {packet.payload.hex()}")
        if packet.topic.startswith(("$history/", "$chats/")):
            return json.loads(packet.payload)
        if packet.kind == packets.PUBLISH:
            self.raw.send(packets.acknowledge(packets.PUBACK, packet.packet_id))
            properties = packet.user_properties()
            self.live[packet.topic].append((properties["magpie-id"], properties["magpie-sender"], packet.payload.decode()))
        return None

    def ask(self, topic, **request):
        request["request_id"] = next(self.request_ids)
        self.raw.send(packets.publish(f"$history/{topic}", json.dumps(request).encode()))
        while not (response := self.receive()):
            pass
        if response.get("code") == "rate_limited":
            time.sleep(0.1)
            return self.ask(topic, **request)
        check(response["request_id"] == request["request_id"] and "error" not in response, f"the response to {request} for {topic} is {response}")
        return response

    def scroll_back(self, topic, page):
        """The page and all before it, oldest first."""
        found = messages_of(page)
        while page["next"]:
            page = self.ask(topic, limit=1000, before=page["next"])
            found += messages_of(page)
        return found[::-1]

    def follow(self, topic, history, wanted):
        """The deliveries after `history`, up to the last wanted message."""
        with contextlib.suppress(TimeoutError):
            while wanted and wanted[-1] not in history[-1:] + self.live[topic][-1:]:
                self.receive()
        return self.live[topic]


def new_device(world):
    """While all write, a new user's first device loads its chats. Another client scrolls back, and continues with `$from/`."""
    service, long_chat = world.service, world.long_chat
    access = Person(service, "newcomer").ask("POST", "/api/token", client=None)
    for chat, owner in [*((chat, world.people[name]) for chat, name in world.owners.items()), (long_chat.id, long_chat.owner)]:
        owner.insist("POST", f"/api/chats/{chat}/members", names=["newcomer"])
    before, shown, replayed = acknowledged(world), {}, []
    member = Device(service, "newcomer", access["client"], access["token"])
    reader = Device(service, "reader", "reader", token(service, "reader", long_chat.topic, actions=("history", "subscribe")))

    def load():
        newest = {topic: member.ask(topic, limit=SHOWN) for topic in before}
        for topic, page in newest.items():
            check(min(SHOWN, len(before[topic])) <= len(page["messages"]) <= SHOWN, f"the first page of {topic} has {len(page['messages'])} messages")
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
            check(live == sorted(set(live)), f"the deliveries of {topic} have duplicates or are out of order: {live}")
            overlap = len(set(live) & set(shown[topic]))
            check_same(f"{topic} on the new device", shown[topic] + live[overlap:], wanted)
        wanted = chats[long_chat.topic]
        check_same("the replay", replayed + reader.follow(long_chat.topic, replayed, wanted), wanted)
        listed = member.ask("", topics=[{"topic": topic, **({"after": old[-1][0]} if old else {})} for topic, old in before.items()], count_max=99)["topics"]
    for one, (topic, wanted) in zip(listed, chats.items(), strict=True):
        unread = len(wanted) - len(before[topic])
        found = (one["topic"], one["newest"] and one["newest"]["id"], one["count"], one["more"])
        check(found == (topic, wanted[-1][0] if wanted else None, min(unread, 99), unread > 99), f"with {unread} unread messages, the list has {one}")
    return f"{len(shown)} chats, {len(shown[long_chat.topic])} messages scrolled back, {len(wanted) - len(replayed)} more replayed or live"


def erasure(world):
    """The message is in the log and in history, is queued for a phone, and was the preview of a notification."""
    service, nodes = world.service, world.service.cluster.nodes
    people = {name: Person(service, name) for name in ("regretful", "absent")}
    chat = people["regretful"].ask("POST", "/api/chats", name="chat")["id"]
    people["regretful"].ask("POST", f"/api/chats/{chat}/members", names=["absent"])
    access = {name: person.ask("POST", "/api/token", client=None) for name, person in people.items()}
    topic, secret, kept = f"chat/{chat}", f"secret {uuid.uuid4()}", f"harmless {uuid.uuid4()}"

    def connect(name):
        options = {"clean": False, "properties": packets.session_expiry(3600) + WANTS, "username": name, "password": access[name]["token"]}
        return Client(service.phones.port, access[name]["client"], **options)

    def found_in(node, text):
        """Files may vanish during the search, which is status 2."""
        done = subprocess.run(["grep", "-rlF", text, "."], cwd=node.directory, capture_output=True, text=True, timeout=60, check=False)
        return done.stdout.split() if done.returncode < 2 else found_in(node, text)

    people["absent"].ask("PUT", "/api/push", address="absent")
    connect("absent").close(in_order=True)
    with contextlib.closing(connect("regretful")) as device:
        for text in (kept, secret):
            stamp = device.publish(topic, text.encode()).user_properties()["magpie-id"]
    wait_until("the preview is pushed", 30, lambda: any(secret in shown["body"] for shown in world.push.shown))
    # Erasure leaves a push event alone while it is queued, and this suite's own subscriber may be slow.
    wait_until("the event is acknowledged", 30, lambda: call(nodes[0], "GET", "/users/events/devices")["devices"][0]["waiting_messages"] == 0)
    for node in nodes:
        wait_until(f"{node.name} has it in history", ON_DISK_WITHIN_S, lambda node=node: any("/history/" in path for path in found_in(node, secret)), every=1)
    places = sorted({path.split("/")[1] for node in nodes for path in found_in(node, secret)})

    def delete_as(user):
        with contextlib.closing(connect(user)) as device:
            device.publish(topic, b"deleted", packets.user_property("magpie-deletes", stamp))

    delete_as("absent")
    check(len(call(nodes[0], "GET", f"/messages/{quote(topic, safe='')}")["messages"]) == 2, "another member has deleted the message")
    delete_as("regretful")
    for node in nodes:
        check_same(f"the chat on {node.name}", [text for *_, text in messages_of(call(node, "GET", f"/messages/{quote(topic, safe='')}"))], ["deleted", kept])
        [row] = call(node, "GET", "/users/absent/chats")["chats"]
        check((row["newest"]["payload"], row["unread"]) == (kept, 1), f"the deleted message or its notice counts in {row}")
    service.ctl("erasure", "flush")
    for node in nodes:
        check(not (left := found_in(node, secret)), f"{node.name} still has the text in {left}")
        check(found_in(node, kept), f"{node.name} has lost the other message")
    with contextlib.closing(connect("absent")) as device:
        device.send(packets.publish(topic, b"last", 1))
        queue = [device.receive(packets.PUBLISH).payload.decode() for _ in range(3)]
    check(queue == [kept, "deleted", "last"], f"the phone got {queue}")
    return f"it was in {', '.join(places)}"
