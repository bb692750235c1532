"""Phones and tablets of the messenger: they sleep, are woken by the push service, lose their connections, and note what happens to them."""

import asyncio
import itertools
import json
import random
import threading
import time

import packets
from kit.mqtt import asynchronous, decoding

SESSION_S = 3600
KEEP_ALIVE_S = 20
RETRY_LATER = 0x83
DUP = 8


def text_of(name):
    """The text of the message with this topic, sender and key."""
    return f"{name[1]} says {name[2]}"


class PushService:
    """A mock of FCM or APNs: it records notifications, and wakes the phones."""

    def __init__(self):
        self.shown = []
        self.wake = lambda address: None
        self.refusals = {}  # address -> status

    def take(self, body):
        pushed = json.loads(body)
        if status := self.refusals.get(pushed["to"]):
            return status
        self.shown.append(pushed)
        self.wake(pushed["to"])
        return 204


class Connection:
    """When it was begun, accepted, given up by the device, and over; infinity is not yet."""

    def __init__(self):
        self.began = time.monotonic()
        self.accepted = self.left = self.ended = float("inf")
        self.messages = 0


class Device:
    """One session of a user. A phone goes to sleep when nothing has come for a while, and stays asleep until it is pushed; a tablet is always there."""

    def __init__(self, fleet, user, is_phone, log_in):
        self.fleet, self.user, self.is_phone, self.log_in = fleet, user, is_phone, log_in
        self.client = log_in(None)["client"]
        self.random = random.Random(f"{fleet.seed} {self.client.partition('-')[0]} {is_phone}")
        self.created = time.monotonic()
        self.got = {}  # (topic, verified sender, key) -> id, in the order of first arrival
        self.got_on = {}  # The same key -> the connection that delivered it first, unless it was a retransmission.
        self.link = None
        self.unacknowledged = {}  # packet id -> the packet to resend, and the future of its result
        self.packet_ids = itertools.count(1)
        self.doubles = []
        self.connections = []  # Those that were accepted.
        self.pushes = []  # When.
        self.pushed = asyncio.Event()
        self.is_awake = True

    async def live(self):
        while not self.fleet.is_over:
            before = len(self.connections)
            try:
                await self.connection()
            except (OSError, TimeoutError):
                was_there = len(self.connections) > before
                if was_there and self.is_phone and self.fleet.is_node_dead() and self.random.random() < 0.3:
                    # Its user has put it away just then: nobody says goodbye for it.
                    self.sleep()
                else:
                    # Many come back at once; each after a pause of its own.
                    await asyncio.sleep(self.random.uniform(0.05, 1))
            if not self.is_awake:
                if not self.unacknowledged:
                    await self.pushed.wait()
                await asyncio.sleep(self.random.uniform(0, 1))
                self.is_awake = True

    async def connection(self):
        self.access = await asyncio.to_thread(self.log_in, self.client)
        connection, pings = Connection(), None
        link = await asynchronous.Connection().open(self.fleet.port)
        try:
            wants = packets.session_expiry(SESSION_S) + packets.user_property("magpie-want", "id") + packets.user_property("magpie-want", "sender")
            link.send(
                packets.connect(self.client, clean=False, keep_alive_s=KEEP_ALIVE_S, properties=wants, username=self.user, password=self.access["token"])
            )
            connack = await link.receive(15)
            if connack.kind != packets.CONNACK or connack.code:
                raise ConnectionError(f"{self.client} is refused: {connack}")
            connection.accepted = time.monotonic()
            if self.connections and not connack.is_session_present:
                self.fleet.errors.append(f"{self.client} lost its session")
            self.connections.append(connection)
            self.pushed.clear()
            self.link = link
            for packet_id in self.unacknowledged:
                self.transmit(packet_id)
            pings = asyncio.create_task(ping(link))
            await self.listen(link)
        finally:
            self.link = None
            if pings:
                pings.cancel()
            connection.ended = time.monotonic()
            if connection.left > connection.ended:
                # The node may have told of it a moment before it was noticed here.
                connection.left = connection.ended - 1
            link.transport.close()

    async def listen(self, link):
        """Until the phone goes to sleep, with a DISCONNECT or without."""
        while True:
            # A tablet hears something at least as often as it pings.
            patience = self.random.uniform(2, 6) if self.is_phone else 2 * KEEP_ALIVE_S
            try:
                packet = await link.receive(patience)
            except TimeoutError:
                if not self.is_phone:
                    raise
                break
            if packet.kind == packets.PUBLISH:
                self.take(packet, link)
            elif packet.kind in (packets.PUBACK, packets.PUBREC, packets.PUBCOMP):
                self.acknowledged(packet)
            elif packet.kind == packets.DISCONNECT:
                if packet.code == 0x87:
                    self.fleet.errors.append(f"{self.client} was disconnected as not authorized")
                raise ConnectionError("the node stops")
        self.sleep()
        if self.random.random() < 0.7:
            link.send(packets.GOODBYE)

    def sleep(self):
        self.connections[-1].left = min(self.connections[-1].left, time.monotonic())
        self.link = None
        self.is_awake = False

    def __str__(self):
        """What happened to it, for whoever looks into a failure."""
        now = time.monotonic()
        connections = ", ".join(f"{one.accepted - now:.1f} to {one.ended - now:.1f} ({one.messages} messages)" for one in self.connections[-4:])
        return f"{self.client}, connected {connections}, pushed {', '.join(f'{at - now:.1f}' for at in self.pushes[-6:])}"

    def take(self, packet, link):
        topic, payload, stamps = packet.topic, packet.payload, packet.user_properties()
        if any(identifier != decoding.USER for identifier, _ in packet.properties):
            self.fleet.errors.append(f"{self.client} got properties other than user properties: {packet.properties}")
        self.connections[-1].messages += 1
        name, stamp = (topic, stamps["magpie-sender"], stamps["magpie-key"]), stamps["magpie-id"]
        if payload.decode() != text_of(name):
            self.fleet.errors.append(f"{self.client} got {payload} as {name}")
        if name not in self.got:
            if not packet.dup:
                self.got_on[name] = self.connections[-1]
            self.got[name] = stamp
        elif self.got[name] != stamp:
            self.doubles.append((name, self.got[name], stamp))
        link.send(packets.acknowledge(packets.PUBACK, packet.packet_id))

    def publish(self, topic, key, qos, is_forged):
        """From any thread. The future gives the message's id, or the reason code of a refusal."""

        async def send():
            packet_id, result = next(self.packet_ids), self.fleet.loop.create_future()
            properties = packets.user_property("magpie-key", key) + is_forged * packets.user_property("magpie-sender", "mallory")
            self.unacknowledged[packet_id] = packets.publish(topic, text_of((topic, self.user, key)).encode(), qos, packet_id, properties=properties), result
            self.transmit(packet_id)
            return await result

        return asyncio.run_coroutine_threadsafe(send(), self.fleet.loop)

    def transmit(self, packet_id):
        if not self.link:
            self.pushed.set()
            return
        data, result = self.unacknowledged[packet_id]
        self.link.send(data)
        if data[0] >> 4 == packets.PUBLISH:
            self.unacknowledged[packet_id] = bytes([data[0] | DUP]) + data[1:], result

    def acknowledged(self, packet):
        kind, packet_id, code = packet.kind, packet.packet_id, packet.code
        if kind == packets.PUBCOMP:
            del self.unacknowledged[packet_id]
        elif code == RETRY_LATER:
            # A new connection resends the message anyway.
            link = self.link
            self.fleet.loop.call_later(0.2, lambda: self.link is link and self.transmit(packet_id))
        else:
            _, result = self.unacknowledged.pop(packet_id)
            result.set_result(code or packet.user_properties()["magpie-id"])
            if kind == packets.PUBREC and not code:
                self.unacknowledged[packet_id] = packets.acknowledge(packets.PUBREL, packet_id), None
                self.transmit(packet_id)

    def wake(self):
        """From any thread: the user opens the app."""
        self.fleet.loop.call_soon_threadsafe(self.pushed.set)

    def push(self):
        self.pushes.append(time.monotonic())
        self.pushed.set()


class Fleet:
    """All devices, on a thread of their own."""

    def __init__(self, port, seed):
        self.port, self.seed = port, seed
        self.devices, self.errors = {}, []
        self.is_over = False
        self.node_died_at = float("-inf")
        self.loop = asyncio.new_event_loop()
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()

    def is_node_dead(self):
        """Whether a connection that ends now may have ended with its node."""
        return time.monotonic() - self.node_died_at < 1

    def add(self, user, is_phone, log_in):
        device = Device(self, user, is_phone, log_in)
        self.devices[device.client] = device
        asyncio.run_coroutine_threadsafe(device.live(), self.loop).add_done_callback(self._ended)
        return device

    def _ended(self, task):
        if not task.cancelled() and task.exception():
            self.errors.append(repr(task.exception()))

    def push(self, address):
        if address in self.devices:
            self.loop.call_soon_threadsafe(self.devices[address].push)

    def close(self):
        self.is_over = True

        async def end():
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)

        asyncio.run_coroutine_threadsafe(end(), self.loop).result(20)
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join(5)


async def ping(link):
    while True:
        await asyncio.sleep(KEEP_ALIVE_S * 0.75)
        link.send(packets.PING)
