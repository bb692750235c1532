"""Loads that would each take more than 512 MiB of a node that had no budget for memory.

Each returns when it has sent everything or the node takes no more, and leaves its connections open in `Hogs.sockets`.
"""

import contextlib
import selectors
import socket
import struct
import time
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

import packets
from kit.cluster import Node
from kit.mqtt.blocking import Client
from kit.mqtt.decoding import decode

# A load gives up on the connections that the node has not read for this long.
BLOCKED_S = 3
PICTURE = bytes(1_000_000)
SINKS = 16
STORM_WAVE = 500
SERVER_BUSY = 0x89


@dataclass
class Hogs:
    node: Node
    # Another node of the cluster.
    other: Node
    sockets: list[socket.socket] = field(default_factory=list)

    def close(self) -> None:
        while self.sockets:
            # A reset also discards what the node has not read yet.
            with contextlib.suppress(OSError):
                self.sockets[-1].setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.sockets.pop().close()

    def clients(self, name: str, count: int, node: Node | None = None, **options: object) -> Iterator[Client]:
        """Connects clients, without those that are refused for lack of memory."""
        for number in range(count):
            try:
                client = Client((node or self.node).mqtt, f"{name}-{self.node.name}-{number}", keep_alive_s=0, **options)
            except packets.Closed as error:
                # While thousands of connections are half open, a node refuses without a CONNACK.
                assert str(error) in ("CONNACK 0x89", "CONNACK 0x97", "by the node") or isinstance(error.__cause__, ConnectionResetError), error
                continue
            self.sockets.append(client.socket)
            yield client

    def open(self, port: int, source: str = "127.0.0.1") -> socket.socket:
        opened = socket.socket()
        self.sockets.append(opened)
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        opened.bind((source, 0))
        opened.connect((self.node.host, port))
        return opened

    def head(self, method: str, route: str, *headers: str) -> bytes:
        lines = [f"{method} /api/v1{route} HTTP/1.1", f"Host: {self.node.host}", f"Authorization: Bearer {self.node.token}", *headers]
        return "\r\n".join([*lines, "", ""]).encode()

    def stalled_subscribers(self) -> None:
        """A hundred subscribers stop reading, and each is sent 13 MB at QoS 0."""
        self._flood_stalled("stalled", 100, bytes(65_000), 200, self.node)

    def stalled_subscribers_of_a_peer(self) -> None:
        """Large messages arrive from another node, where the publisher cannot be paused."""
        self._flood_stalled("remote", 400, PICTURE, 3, self.other)

    def _flood_stalled(self, name: str, count: int, payload: bytes, rounds: int, source: Node) -> None:
        topics = [f"{name}/{self.node.name}/{number}" for number in range(count)]
        for topic, client in zip(topics, self.clients(name, count)):
            client.subscribe(topic)
        heads = [packets.publish(topic, payload)[:-len(payload)] for topic in topics]
        for publisher in self.clients(f"{name}-publisher", 1, source):
            # A full link would drop what the test means to deliver.
            send_all({publisher.socket: paced([[head, payload] for head in heads] * rounds, 0 if source is self.node else 0.01)})

    def reconnect_storm(self, count: int) -> None:
        """Devices with persistent sessions connect and subscribe in waves. One that finds the node busy tries again; no other refusal may occur."""
        waiting = list(range(count))
        while waiting:
            devices = {}
            for number in waiting[:STORM_WAVE]:
                connect = packets.connect(f"device-{number}", keep_alive_s=0, clean=False, properties=packets.session_expiry(3600))
                devices[number] = packets.Raw(self.node.mqtt, connect + packets.subscribe([f"commands/{number}/#"], qos=1))
            del waiting[:STORM_WAVE]
            for number, device in devices.items():
                connack = decode(*device.take(120), 5)
                if connack.code == SERVER_BUSY:
                    device.close()
                    waiting.append(number)
                    continue
                self.sockets.append(device.socket)
                assert connack.code == 0, connack
                suback = decode(*device.take(120), 5)
                assert suback.payload == b"\x01", suback

    def incomplete_packets(self) -> None:
        """Clients send all but the last byte of a large PUBLISH."""
        most = packets.publish("incomplete", PICTURE)[:-1]
        send_all({client.socket: [most] for client in self.clients("incomplete", 700)})

    def incomplete_connects(self) -> None:
        most = packets.connect("incomplete", password=bytes(60_000), username="ann")[:-1]
        for source in range(2, 6):
            send_all({self.open(self.node.mqtt, f"127.0.0.{source}"): [most] for _ in range(2200)})

    def large_publishes(self) -> None:
        """More publishers than the log can take at once each send a large QoS 1 message."""
        head = packets.publish("large", PICTURE, qos=1)[:-len(PICTURE)]
        send_all({client.socket: [head, PICTURE] for client in self.clients("large", 600)})

    def full_sockets(self) -> None:
        """Fast publishers stop reading, so the node stops too, and their messages stay in its socket buffers."""
        flood = [packets.publish("nobody", PICTURE)] * 4
        for number, client in enumerate(list(self.clients("sockets", 300))):
            with contextlib.suppress(packets.Closed):
                client.subscribe(topic := f"sockets/{number}")
                # The first messages make the kernel enlarge the buffer.
                send_all({client.socket: [*flood, *[packets.publish(topic, PICTURE)] * 2, *flood * 3]}, 0.05)

    def topic_aliases(self) -> None:
        aliases = [packets.publish("a" * 60_000, properties=packets.topic_alias(number)) for number in range(1, 33)]
        # One at a time, because a debug build takes long to check such topics.
        for client in list(self.clients("aliases", 300)):
            with contextlib.suppress(packets.Closed):
                client.send(b"".join([*aliases, packets.packet(packets.PINGREQ, b"")]), 60)
                client.receive(packets.PINGRESP, 60)

    def subscriptions(self) -> None:
        """Clients subscribe to as many long filters as a session may have."""
        requests = [packets.subscribe([f"{number}/{'a' * 60_000}"], number) for number in range(1, 131)]
        for client in self.clients("filters", 70):
            with contextlib.suppress(packets.Closed):
                for request in requests:
                    client.send(request, 60)
                    if client.receive(packets.SUBACK, 60).payload == b"\x97":
                        break

    def http_bodies(self) -> None:
        """Backends send all but the last megabyte of the largest body, half of them without announcing its length."""
        json = "Content-Type: application/json"
        announced = [self.head("POST", "/publish", json, "Content-Length: 16000000"), *[PICTURE] * 15]
        chunked = [self.head("POST", "/publish", json, "Transfer-Encoding: chunked"), *[b"f4240\r\n", PICTURE, b"\r\n"] * 15]
        send_all({self.open(self.node.http): pieces for pieces in [announced, chunked] * 30})

    def http_responses(self) -> None:
        """Backends request a large page of history, and do not read it."""
        self.node.api.keep_history("pictures", bytes_max=1 << 30)
        for client in self.clients("pictures", 1):
            client.publish_all([("pictures", b"\xff" * len(PICTURE))] * 2, window=1)
        send_all({self.open(self.node.http): [self.head("GET", "/messages/pictures")] for _ in range(240)})

    def replays(self) -> None:
        """Clients replay a history of large messages, and read none of them."""
        self._fill_history("replayed")
        for client in list(self.clients("replays", 400)):
            client.send(packets.subscribe(["$from/all/replayed/#"], qos=1))

    def hanging_sinks(self) -> None:
        """As many sinks as a cluster may have send large messages to a receiver that never answers."""
        self._fill_history("sunk")
        receiver = socket.create_server(("127.0.0.1", 0), backlog=500)
        self.sockets.append(receiver)
        url = f"http://127.0.0.1:{receiver.getsockname()[1]}/"
        for number in range(SINKS):
            self.node.ctl("sink", "add", f"hanging-{number}", "--filter", "sunk/#", "--url", url, "--batch", "500", "--from", "all", "--no-probe")

    def _fill_history(self, name: str) -> None:
        self.node.api.keep_history(f"{name}/#", bytes_max=4 << 30)
        for client in self.clients(name, 1):
            client.publish_all(((f"{name}/{number}", PICTURE) for number in range(64)), window=4)


def paced(messages: Iterable[list[bytes]], pause_s: float) -> Iterator[bytes]:
    for pieces in messages:
        yield from pieces
        if pause_s:
            time.sleep(pause_s)


def send_all(streams: dict[socket.socket, Iterable[bytes]], blocked_s: float = BLOCKED_S) -> None:
    """Writes to all sockets at once, until each is done or closed, or none has taken anything for a while."""
    with selectors.DefaultSelector() as selector:
        for connection, pieces in streams.items():
            connection.setblocking(False)
            selector.register(connection, selectors.EVENT_WRITE, [memoryview(b""), iter(pieces)])
        while selector.get_map() and (ready := selector.select(blocked_s)):
            for key, _ in ready:
                rest = key.data[0] or memoryview(next(key.data[1], b""))
                try:
                    key.data[0] = rest[key.fileobj.send(rest):]
                except BlockingIOError:
                    key.data[0] = rest
                except OSError:
                    rest = None
                if not rest:
                    selector.unregister(key.fileobj)
