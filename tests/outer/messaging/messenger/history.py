"""A long chat, a device that reads history, and a reader of a node's history files."""

import contextlib
import itertools
import json
import threading
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import packets
from kit.mqtt import decoding
from kit.mqtt.blocking import Client
from messaging.messenger.service import Person
from report import check

WANTS = packets.user_property("magpie-want", "id") + packets.user_property("magpie-want", "sender")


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
            results = self.service.cluster.nodes[turn % 3].api.call("POST", "/publish", {"messages": batch})["results"]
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


def messages_of(page):
    return [(one["id"], one["sender"], one["payload"]) for one in page["messages"]]


class Device:
    """A connection that asks for history, and records its other deliveries by topic."""

    def __init__(self, service, user, client, password):
        self.raw = Client(service.phones_port, client, properties=WANTS, username=user, password=password)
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


def read_files(node):
    """(position, sender, body) by topic, oldest first. The format is in run.rs and block.rs of crates/data/history."""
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
