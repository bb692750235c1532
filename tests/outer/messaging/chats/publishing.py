"""Publishing with MQTT 5, whose PUBACK has a message id or the reason for a refusal."""

from kit.cluster import Node
from kit.mqtt.blocking import Client
from kit.mqtt.decoding import Packet
from packets import user_property
from report import check

WANTS_IDS = user_property("magpie-want", "id")


def set_window(node: Node, seconds: int) -> None:
    node.api.call("PUT", "/history-rules/chat%2F%23", {"for_s": 86_400, "edit_within_s": seconds})


def accepted(raw: Client, topic: str, payload: bytes, properties: bytes = b"") -> str:
    answer = raw.publish(topic, payload, properties)
    check(answer.code == 0, f"{topic} gets {answer}")
    return answer.user_properties().get("magpie-id", "")


def refused(answer: Packet, code: int, words: str) -> None:
    check(answer.code == code and words in answer.reason(), f"{answer} in place of {code:#x} {words}")
