"""A paho client for tests that do other things while messages arrive.

On a thread of its own, it acknowledges and records each message, sends keep-alives, and reconnects to its node, which `clients.Paho` does not.
"""

import queue
from typing import Any

import paho.mqtt.client as paho

from clients import properties
from kit.node import Node
from report import check, wait_until


class Recorder:
    """With MQTT 5, it requests message ids and senders."""

    def __init__(self, name: str, node: Node, is_persistent: bool = False, user: tuple[str, str] | None = None, version: int = 5) -> None:
        self.name, self.got, self.acknowledged = name, list[paho.MQTTMessage](), dict[int, Any]()
        self.client = paho.Client(paho.CallbackAPIVersion.VERSION2, name, None if version == 5 else not is_persistent, protocol=version)
        self.client.on_message = lambda _client, _data, message: self.got.append(message)
        self.client.on_publish = lambda _client, _data, mid, _code, found: self.acknowledged.update({mid: found})
        self.client.reconnect_delay_set(1, 1)
        if user:
            self.client.username_pw_set(*user)
        wanted = properties("CONNECT", SessionExpiryInterval=3600 * is_persistent, UserProperty=[("magpie-want", "id"), ("magpie-want", "sender")])
        self.client.connect_async(node.host, node.mqtt, **({"clean_start": False, "properties": wanted} if version == 5 else {}))
        self.client.loop_start()
        wait_until(f"{name} connects", 30, self.client.is_connected, every=0.005)

    def subscribe(self, filters: list[str]) -> None:
        answers = queue.Queue[Any]()
        self.client.on_subscribe = lambda _client, _data, _mid, codes, _properties: answers.put(codes)
        self.client.subscribe([(it, 1) for it in filters])
        codes = answers.get(timeout=30)
        check(codes == [1] * len(filters), f"{self.name}: SUBACK {codes}")

    def publish(self, topic: str, payload: str) -> str | None:
        """Publishes at QoS 1, and returns the message id."""
        sent = self.client.publish(topic, payload, 1)
        wait_until(f"{self.name} gets a PUBACK", 30, lambda: sent.mid in self.acknowledged)
        return user_properties(self.acknowledged[sent.mid]).get("magpie-id")

    def close(self) -> None:
        self.client.disconnect()
        self.client.loop_stop()


def user_properties(found: Any) -> dict[str, str]:
    return dict(getattr(found, "UserProperty", []))
