"""Devices with persistent sessions, which reconnect through the load balancer."""

import contextlib
import threading

import packets
from kit.mqtt.blocking import Client
from report import wait_until

IDS = [f"device-{number:03}" for number in range(120)]


class Devices:
    def __init__(self, port: int) -> None:
        self.port = port
        self.connected = set[str]()
        self.disconnects = list[str]()
        self.stopped = threading.Event()

    def start(self) -> None:
        for name in IDS:
            threading.Thread(target=self._run, args=(name,), daemon=True).start()
        self.await_connected()

    def await_connected(self) -> None:
        wait_until("all devices are connected", 60, lambda: len(self.connected) == len(IDS))

    def close(self) -> None:
        self.stopped.set()

    def _run(self, name: str) -> None:
        while not self.stopped.wait(0.1):
            with contextlib.suppress(packets.Closed, OSError), contextlib.closing(connect(self.port, name)) as client:
                self.connected.add(name)
                client.receive(packets.DISCONNECT, 3600)
            if name in self.connected:
                self.connected.remove(name)
                self.disconnects.append(name)


def connect(port: int, name: str, **options: str) -> Client:
    return Client(port, name, clean=False, keep_alive_s=0, properties=packets.session_expiry(3600), **options)
