"""Decodes the packets that a broker sends."""

from dataclasses import dataclass, field
from typing import Any

import packets

EXPIRY, CORRELATION_DATA, SUBSCRIPTION_ID, SESSION_EXPIRY, AUTHENTICATION_DATA, REASON_STRING = 0x02, 0x09, 0x0B, 0x11, 0x16, 0x1F
RECEIVE_MAXIMUM, TOPIC_ALIAS_MAXIMUM, TOPIC_ALIAS, USER, PACKET_SIZE = 0x21, 0x22, 0x23, 0x26, 0x27
INTEGER_BYTES = {0x01: 1, 0x02: 4, 0x11: 4, 0x13: 2, 0x21: 2, 0x22: 2, 0x23: 2, 0x24: 1, 0x25: 1, 0x27: 4, 0x28: 1, 0x29: 1, 0x2A: 1}


@dataclass(slots=True)
class Packet:
    kind: int
    qos: int
    retain: bool
    dup: bool
    packet_id: int = 0
    code: int = 0
    is_session_present: bool = False
    topic: str = ""
    properties: list[tuple[int, Any]] = field(default_factory=list)
    # In SUBACK and UNSUBACK, these are the reason codes.
    payload: bytes = b""

    def values(self, identifier: int) -> list[Any]:
        return [value for it, value in self.properties if it == identifier]

    def user_properties(self) -> dict[str, str]:
        return dict(self.values(USER))

    def reason(self) -> str:
        return "".join(self.values(REASON_STRING))


def decode(first: int, body: bytes, version: int) -> Packet:
    packet, reader = Packet(first >> 4, first >> 1 & 3, bool(first & 1), bool(first & 8)), Reader(body)
    if packet.kind == packets.PUBLISH:
        packet.topic, packet.packet_id = reader.binary().decode(), reader.integer(2 if packet.qos else 0)
    elif packet.kind == packets.CONNACK:
        packet.is_session_present, packet.code = bool(reader.integer(1) & 1), reader.integer(1)
    elif packet.kind in (packets.SUBACK, packets.UNSUBACK):
        packet.packet_id = reader.integer(2)
    elif packet.kind in (packets.DISCONNECT, packets.AUTH):
        packet.code = reader.integer(1)
    else:
        packet.packet_id, packet.code = reader.integer(2), reader.integer(1)
    end = reader.varint() + reader.at if version == 5 else 0
    while reader.at < end:
        packet.properties.append((identifier := reader.integer(1), reader.value(identifier)))
    packet.payload = body[reader.at:]
    return packet


class Reader:
    """Numbers beyond the end are 0, which is what MQTT means by an omitted reason code or property length."""

    def __init__(self, content: bytes) -> None:
        self.content, self.at = content, 0

    def take(self, count: int) -> bytes:
        self.at += count
        return self.content[self.at - count:self.at]

    def integer(self, size: int) -> int:
        return int.from_bytes(self.take(size))

    def varint(self) -> int:
        byte = self.integer(1)
        return byte if byte < 128 else byte & 127 | self.varint() << 7

    def binary(self) -> bytes:
        return self.take(self.integer(2))

    def value(self, identifier: int) -> Any:
        if identifier in INTEGER_BYTES:
            return self.integer(INTEGER_BYTES[identifier])
        if identifier == SUBSCRIPTION_ID:
            return self.varint()
        if identifier == USER:
            return self.binary().decode(), self.binary().decode()
        return self.binary() if identifier in (CORRELATION_DATA, AUTHENTICATION_DATA) else self.binary().decode()
