"""Access to the broker: tokens, its HTTP API, and the MQTT connection of a worker."""

import itertools
import json
import os
import random
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import jwt
import paho.mqtt.client as mqtt
import paho.mqtt.properties
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

API = os.environ.get("BROKER_API", "http://127.0.0.1:9883").split(",")
API_KEY = Path(os.environ.get("API_KEY", "api.key"))
MQTT = os.environ.get("BROKER_MQTT", "mqtt://127.0.0.1:1883")
KEY = Path(os.environ.get("TOKEN_KEY", "token.key")).read_text().strip()

DAY_S = 24 * 3600
# Longer than a membership change waits for a failed node.
RETRY_S = 30


class Refused(Exception):
    """An error that a retry does not cure. `status` is that of the HTTP response."""

    def __init__(self, why: str, status: int | None = None):
        super().__init__(why)
        self.status = status


def token(user: str, client: str, valid_s: int) -> str:
    """The MQTT password of one client. Its permissions come from memberships and acl.txt."""
    return jwt.encode({"sub": user, "client": client, "aud": "messenger", "exp": int(time.time()) + valid_s}, KEY, "HS256")


def call(method: str, path: str, body: dict | None = None) -> dict:
    """Sends a request to one node after the other, until one succeeds."""
    until = time.monotonic() + RETRY_S
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {API_KEY.read_text().strip()}"}
    for node in itertools.cycle(random.sample(API, len(API))):
        request = urllib.request.Request(f"{node}/api/v1{path}", body and json.dumps(body).encode(), headers, method=method)
        try:
            with urllib.request.urlopen(request, timeout=RETRY_S / 2) as response:
                return json.loads(response.read() or b"{}")
        except urllib.error.HTTPError as refusal:
            error = refusal.read().decode()
            if refusal.code < 500:
                raise Refused(f"{method} {path}: {error}", refusal.code) from refusal
        except OSError as gone:
            error = gone
        if time.monotonic() > until:
            raise TimeoutError(f"{method} {path}: {error}")
        time.sleep(0.1)


def read_string(buffer: bytes, _limit: int) -> tuple[str, int]:
    """Replaces paho's function, which fails on U+FEFF. MQTT allows that character, so a member could stop every worker with one user property."""
    end = 2 + int.from_bytes(buffer[:2])
    return buffer[2:end].decode(), end


paho.mqtt.properties.readUTF = read_string


def work(kind: str, name: str, topic: str, handle: Callable[[mqtt.MQTTMessage], None]) -> None:
    """Handles a share of the messages, in order per topic. A message is acknowledged when `handle` returns. If it raises, the program ends, and the message
    is redelivered."""

    def on_connect(client, _data, _flags, reason, _properties):
        print(f"{name}: {reason}", file=sys.stderr)
        if not reason.is_failure:
            in_order = Properties(PacketTypes.SUBSCRIBE)
            in_order.UserProperty = ("magpie-order", "topic")
            client.subscribe(f"$share/{kind}/{topic}", options=mqtt.SubscribeOptions(qos=1), properties=in_order)

    def on_subscribe(_client, _data, _packet_id, reasons, _properties):
        if reasons[0].is_failure:
            raise Refused(f"{name} cannot read {topic}: {reasons[0]}")

    def on_disconnect(_client, _data, _flags, reason, _properties):
        if reason == "Session taken over":
            raise Refused(f"another worker has the name {name}")

    server = urlsplit(MQTT)
    # Users cannot sign up with a colon in their name.
    user, client_id = f"worker:{kind}", f"worker:{name}"
    client = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2, client_id, protocol=mqtt.MQTTv5)
    client.on_connect, client.on_subscribe, client.on_disconnect = on_connect, on_subscribe, on_disconnect
    client.on_message = lambda _client, _data, message: handle(message)
    # Each connection gets a new token, since the last one may have expired.
    client.on_pre_connect = lambda *_: client.username_pw_set(user, token(user, client_id, DAY_S))
    client.reconnect_delay_set(0.1, 10)
    if server.scheme == "mqtts":
        client.tls_set()
    properties = Properties(PacketTypes.CONNECT)
    properties.SessionExpiryInterval = DAY_S
    properties.UserProperty = [("magpie-want", "id"), ("magpie-want", "sender")]
    client.connect_async(server.hostname, server.port or (8883 if server.scheme == "mqtts" else 1883), clean_start=False, properties=properties)
    client.loop_forever(retry_first_connection=True)
