"""Packets of a conversation as bytes, and what a broker says as what it means: without packet ids, aliases and the order of properties."""

import struct
from dataclasses import dataclass

import packets
from kit.mqtt.decoding import EXPIRY, PACKET_SIZE, RECEIVE_MAXIMUM, SESSION_EXPIRY, SUBSCRIPTION_ID, TOPIC_ALIAS, TOPIC_ALIAS_MAXIMUM, Packet
from protocol.compare.steps import Step

# Properties of a PUBLISH that a broker passes on as they are [3.3.2.3], as any one client may set them.
PASSED_ON = (
    b"\x01\x01" + b"\x03" + packets.text("text/plain") + b"\x08" + packets.text("an/answer") + b"\x09" + packets.text("to this")
    + packets.user_property("colour", "black") + packets.user_property("colour", "white")
)


@dataclass(frozen=True)
class Publish:
    """A PUBLISH that came."""

    topic: str
    payload: str
    qos: int
    retain: bool
    dup: bool
    packet_id: int
    alias: int
    subscriptions: tuple[int, ...]
    expires: bool
    others: tuple[str, ...]


def will_delay(step: Step) -> int:
    return step.number("will_delay") if step.word("will") and step.number("version") == 5 else 0


def connect(step: Step, client_id: str, prefix: str) -> bytes:
    version = step.number("version")
    properties = b""
    for name, identifier, form in (("expiry", SESSION_EXPIRY, "!I"), ("receive", RECEIVE_MAXIMUM, "!H"), ("size", PACKET_SIZE, "!I"),
                                   ("aliases", TOPIC_ALIAS_MAXIMUM, "!H")):
        if step.number(name):
            properties += bytes((identifier,)) + struct.pack(form, step.number(name))
    will = None
    will_properties = b""
    if step.word("will"):
        will = (prefix + step.word("will"), step.word("will_say"), step.number("will_qos"), bool(step.number("will_retain")))
        will_properties = b"\x18" + struct.pack("!I", will_delay(step)) if will_delay(step) else b""
    return packets.connect(client_id, version, bool(step.number("clean")), 0, properties, will, will_properties)


def publish(step: Step, version: int, packet_id: int, prefix: str, alias_is_known: bool) -> bytes:
    properties = b""
    if version == 5:
        properties += PASSED_ON if step.number("properties") else b""
        properties += b"\x02" + struct.pack("!I", step.number("expires")) if step.number("expires") else b""
        properties += packets.topic_alias(step.number("alias")) if step.number("alias") else b""
    topic = "" if alias_is_known else prefix + step.word("topic")
    payload = step.word("say").encode()
    payload += b"." * max(step.number("size") - len(payload), 0)
    return packets.publish(topic, payload, step.number("qos"), packet_id, version, bool(step.number("retain")), False, properties)


def subscribe(step: Step, version: int, packet_id: int, prefix: str) -> bytes:
    options = step.number("qos")
    properties = b""
    if version == 5:
        options |= step.number("no_local") << 2 | step.number("as_published") << 3 | step.number("handling") << 4
        properties = b"\x0b" + packets.varint(step.number("id")) if step.number("id") else b""
    return packets.subscribe([with_prefix(name, prefix) for name in step.filters()], packet_id, options, version, properties)


def unsubscribe(step: Step, version: int, packet_id: int, prefix: str) -> bytes:
    return packets.unsubscribe([with_prefix(name, prefix) for name in step.filters()], packet_id, version)


def disconnect(step: Step, version: int) -> bytes:
    if version == 4:
        return packets.GOODBYE
    properties = b"\x11" + struct.pack("!I", step.number("expiry")) if "expiry" in step.options else b""
    code = 4 if step.number("with_will") else 0
    return packets.packet(packets.DISCONNECT, bytes((code,)) + packets.with_properties(5, properties))


def with_prefix(name: str, prefix: str) -> str:
    if name.startswith("$share/"):
        _, group, rest = name.split("/", 2)
        return f"$share/{group}/{prefix}{rest}"
    return prefix + name


def comparable(packet: Packet) -> Publish:
    # User properties keep their order [3.3.1-18]; that of different properties means nothing.
    ordered = sorted(packet.properties, key=lambda it: it[0])
    others = tuple(f"{identifier:#x} {value}" for identifier, value in ordered if identifier not in (TOPIC_ALIAS, SUBSCRIPTION_ID, EXPIRY))
    [alias] = packet.values(TOPIC_ALIAS) or [0]
    # The remaining expiry interval depends on the time of arrival.
    expires, subscriptions = bool(packet.values(EXPIRY)), tuple(sorted(packet.values(SUBSCRIPTION_ID)))
    payload = packet.payload.rstrip(b".").decode()
    return Publish(packet.topic, payload, packet.qos, packet.retain, packet.dup, packet.packet_id, alias, subscriptions, expires, others)
