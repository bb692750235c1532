"""A member of a pool of workers. Each job is the path of a file, which the worker compresses.

usage: worker.py CLIENT_ID [HOST:PORT]
"""

import contextlib
import gzip
import signal
import sys
import threading
import time
from pathlib import Path

import paho.mqtt.client as mqtt
from paho.mqtt.enums import CallbackAPIVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

SUBSCRIPTION = "$share/compress/jobs/+"
# The worker sends no ping during a job, so this must exceed the longest one.
KEEP_ALIVE_S = 60


def subscribe(client: mqtt.Client, *_: object) -> None:
    client.subscribe(SUBSCRIPTION, qos=1)


def work(_client: mqtt.Client, _userdata: None, message: mqtt.MQTTMessage) -> None:
    """Paho acknowledges the job when this returns. An exception ends the worker, which counts as a failure of the job."""
    source = Path(message.payload.decode())
    # A job can arrive twice, so repeating it must be harmless.
    Path(f"{source}.gz").write_bytes(gzip.compress(source.read_bytes()))


def main(client_id: str, address: str = "127.0.0.1:1883") -> None:
    stopping = threading.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: stopping.set())

    properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
    # The session keeps the group, and so its backlog, while no worker runs.
    properties.SessionExpiryInterval = 7 * 24 * 3600
    # The worker receives one job at a time, so a crash or a stop concerns no other.
    properties.ReceiveMaximum = 1
    client = mqtt.Client(CallbackAPIVersion.VERSION2, client_id, protocol=mqtt.MQTTv5)
    client.on_connect = subscribe
    client.on_message = work
    host, _, port = address.rpartition(":")
    client.connect_async(host, int(port), KEEP_ALIVE_S, clean_start=False, properties=properties)

    # A signal takes effect between two jobs.
    while not stopping.is_set():
        if client.socket() and client.loop(timeout=0.5) == mqtt.MQTT_ERR_SUCCESS:
            continue
        time.sleep(0.5)
        with contextlib.suppress(OSError):
            client.reconnect()
    client.disconnect()


if __name__ == "__main__":
    main(*sys.argv[1:])
