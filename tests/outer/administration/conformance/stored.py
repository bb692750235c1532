"""Awkward data, which MQTT clients store in a node."""

import contextlib
import itertools
from collections.abc import Iterator

import packets
from kit import chats
from kit.cluster import Node
from kit.mqtt.blocking import Client
from packets import message_expiry, session_expiry, text, user_property
from report import check, wait_until

U32_MAX = 2**32 - 1
U64_MAX = 2**64 - 1
USERS = ["ann", "Zoë 🐦", 'a/b?c=%2F&"d"\\', "null", "u" * 200]
CHATS = ["chat/1", "chat/ü 🐦/%2F?\"\\", "chat//", "chat/" + "x" * 500]
TOPICS = [*CHATS, "/", " ", "null", "$own/topic", "line\u2028break"]
FILTERS = ["#", "+/+", "chat/#", "$share/grüppe/chat/+", "$events/#", *TOPICS]
PAYLOADS = [b"", b"text", b"\xff\x00\xfe", b"\x00\x1f\"\\\n", b'{"a": 1e999}', b"\xed\xa0\x80", "🐦".encode() * 5000 + b"!", b"\x80" * 20_000]
PROPERTIES = [
    b"",
    # The Payload Format Indicator, the Content Type, the Response Topic and the Correlation Data.
    b"\x01\x00\x03" + text("") + b"\x08" + text("reply/🐦") + b"\x09" + text(b"\xff\x00") + message_expiry(U32_MAX),
    b"\x03" + text("text/plain") + b"\x09" + text(b"") + user_property("", "") + user_property("twice", "1") + user_property("twice", "🐦"),
    user_property("magpie-mention", USERS[1]) + user_property("magpie-key", "🐦") + message_expiry(3600),
    user_property("magpie-quiet", ""),
]


@contextlib.contextmanager
def awkward_data(node: Node) -> Iterator[Client]:
    """Fills the node, and keeps clients connected until the end of the block. Yields one that has no subscription."""
    node.api.keep_history(edit_within_s=3600, qos0=True, announce_erasures=True)
    node.api.keep_history("$events/connections/#")
    node.api.join(itertools.product(USERS, CHATS), history="all", receipts=True, data="\0🐦")
    with contextlib.ExitStack() as stack:
        def connect(user: str | None, client_id: str, version: int = 5, **options: object) -> Client:
            client = chats.device(node, user, client_id, version, **options) if user else Client(node.mqtt, client_id, version, keep_alive_s=0, **options)
            stack.callback(client.close)
            return client

        for number, user in enumerate([*USERS, None]):
            # Neither acknowledges a message. The second goes offline, and its will is published.
            for place in ("here", "away"):
                will = (CHATS[number % len(CHATS)], PAYLOADS[number], 1, True)
                client = connect(user, f"{place} {user}", clean=False, properties=session_expiry(U32_MAX), will=will, will_properties=PROPERTIES[1])
                # The options are QoS 2 and Retain As Published, and the Subscription Identifier is the highest.
                client.send(packets.subscribe(FILTERS[number::3], qos=0x0A, properties=b"\x0b" + packets.varint(2**28 - 1)))
                client.receive(packets.SUBACK)
                if place == "away":
                    client.close()
        connect(None, "", 4)
        connect(USERS[0], "old", 4, clean=False).subscribe("chat/1", qos=1)
        writers = [connect(USERS[0], "writer"), connect(USERS[1], "🐦"), connect(None, "anonymous")]
        for number, (topic, payload) in enumerate(itertools.product(TOPICS, PAYLOADS)):
            publish(writers[number % 3], topic, payload, PROPERTIES[number % len(PROPERTIES)].replace(text("🐦"), text(f"🐦{number}")), retain=number % 3 == 1)
        for number, payload in enumerate(PAYLOADS):
            publish(writers[number % 3], f"$delayed/{3600 + number}/{TOPICS[number]}", payload, PROPERTIES[number % 3], retain=number % 2 == 1)
        for chat, payload in zip(CHATS, PAYLOADS[2:] + PAYLOADS[-1:]):
            amend(node, writers[0], chat, "magpie-deletes", b"")
            amend(node, writers[0], chat, "magpie-edits", payload)
        # The newest message of this chat is too large for its row.
        publish(writers[1], CHATS[-1], PAYLOADS[-1], PROPERTIES[1])
        for user, until_ms in zip(USERS, (U64_MAX, 2**63, 2**53 + 1, 1)):
            newest = node.api.messages(CHATS[0], limit=1)["messages"][0]["id"]
            marker = chats.ask(connect(user, f"marker {user}", 4), CHATS[0], muted_until_ms=until_ms, private="\0\"🐦", read=newest, clear=newest)
            check("error" not in marker, f"a marker is refused: {marker}")
        wait_until("the ends of the connections are recorded", 60, lambda: node.api.get("/clients/away%20ann/connections")["connections"])
        yield writers[0]


def publish(client: Client, topic: str, payload: bytes, properties: bytes, retain: bool = False) -> None:
    client.send(packets.publish(topic, payload, 1, retain=retain, properties=properties))
    answer = client.receive(packets.PUBACK)
    check(answer.code < 0x80, f"the message to {topic} is refused: {answer}")


def amend(node: Node, client: Client, chat: str, kind: str, payload: bytes) -> None:
    publish(client, chat, b"original", PROPERTIES[2])
    original = next(message for message in node.api.messages(chat)["messages"] if message.get("payload") == "original")
    publish(client, chat, payload, user_property(kind, original["id"]))
