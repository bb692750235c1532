"""The steady load of a messenger, in rounds. It also checks that every acknowledged message reaches its inbox.

In each round: messages go to random inboxes at an even pace, every twentieth with an idempotency key; a third of the clients connect and
drain their queues; a twentieth are abandoned for new ones; retained messages on new topics expire; and two workers of a new shared subscription
take jobs. One client reads the events throughout.
"""

import asyncio
import contextlib
import itertools
import struct
import time
from dataclasses import dataclass

import packets as mqtt
from report import Failure, check

PATIENCE_S = 60
TICKS_PER_S = 20
# Below the broker's Receive Maximum.
WINDOW = 200
VISITS_MAX = 100
ABANDONED_ROUNDS = 5
DAY_S = 86_400
SUPERUSER = {"username": "backend", "password": "soak-backend"}


@dataclass(frozen=True)
class Shape:
    """The numbers of messages are those of one round."""

    round_s: int
    rounds: int
    clients: int
    messages: int
    payload_bytes: int
    retained: int
    jobs: int


class Connection:
    """An MQTT 5 connection that acknowledges each delivery, and hands its payload to `on_message`."""

    @classmethod
    async def open(cls, node, client_id, on_message=None, expiry_s=0, clean=True, **login):
        self = cls()
        self.name, self.on_message, self.is_leaving = client_id, on_message, False
        self.answers, self.window = {}, asyncio.Semaphore(WINDOW)
        self.packet_ids = itertools.cycle(range(1, 65_536))
        reader, self.writer = await asyncio.open_connection(node.host, node.mqtt)
        self.reading = asyncio.create_task(self.read(reader))
        connect = mqtt.connect(client_id, clean=clean, keep_alive_s=0, properties=mqtt.session_expiry(expiry_s), **login)
        present, code, *_ = await self.request(0, connect)
        check(code == 0, f"{client_id}: CONNACK {code:#x}")
        check(clean or present, f"{client_id}: the session is gone")
        return self

    async def read(self, reader):
        rest = b""
        while more := await reader.read(1 << 18):
            packets, rest = mqtt.split(rest + more)
            for first, body in packets:
                if first >> 4 == mqtt.PUBLISH:
                    at = 2 + int.from_bytes(body[:2])
                    if not self.is_leaving:
                        self.writer.write(mqtt.packet(mqtt.PUBACK, body[at:at + 2]))
                    # Its properties are shorter than 128 bytes.
                    self.on_message(body[at + 3 + body[at + 2]:])
                elif first >> 4 == mqtt.CONNACK:
                    self.answers.pop(0).set_result(body)
                elif first >> 4 in (mqtt.PUBACK, mqtt.SUBACK):
                    self.answers.pop(int.from_bytes(body[:2])).set_result(body[2:])

    async def request(self, packet_id, packet):
        answer = self.answers[packet_id] = asyncio.get_running_loop().create_future()
        self.writer.write(packet)
        try:
            async with asyncio.timeout(PATIENCE_S):
                return await answer
        except TimeoutError:
            raise Failure(f"{self.name}: no answer to packet type {packet[0] >> 4}; closed: {self.reading.done()}") from None

    async def subscribe(self, topic_filter):
        packet_id = next(self.packet_ids)
        answer = await self.request(packet_id, mqtt.subscribe([topic_filter], packet_id, qos=1))
        check(answer[-1] == 1, f"{self.name}: SUBACK {answer[-1]:#x} for {topic_filter}")

    async def publish(self, topic, payload, **options):
        async with self.window:
            packet_id = next(self.packet_ids)
            answer = await self.request(packet_id, mqtt.publish(topic, payload, 1, packet_id, **options))
        check(not answer or answer[0] < 0x80, f"{self.name}: PUBACK {answer.hex()} for {topic}")

    async def close(self, expiry_s=None):
        properties = b"" if expiry_s is None else mqtt.session_expiry(expiry_s)
        self.writer.write(mqtt.packet(mqtt.DISCONNECT, b"\0" + mqtt.with_properties(5, properties)))
        # The broker closes first. Closing with unread deliveries would reset the connection, and discard a DISCONNECT that is still unsent.
        self.is_leaving = True
        with contextlib.suppress(ConnectionError):
            await asyncio.wait_for(self.reading, PATIENCE_S)
        self.writer.close()


class Inbox:
    """The messages of one receiver that have not arrived: by number, whether the broker has acknowledged them."""

    def __init__(self, name):
        self.name, self.open = name, {}

    def receive(self, payload):
        self.open.pop(int.from_bytes(payload[:8]), None)

    async def until_received(self):
        """Waits for the messages that are acknowledged by now."""
        due = {number for number, is_acknowledged in self.open.items() if is_acknowledged}
        until = time.monotonic() + PATIENCE_S
        while due := due & self.open.keys():
            check(time.monotonic() < until, f"{self.name}: {len(due)} acknowledged messages did not arrive")
            await asyncio.sleep(0.05)


class Load:
    def __init__(self, nodes, shape, random):
        self.nodes, self.shape, self.random = nodes, shape, random
        self.numbers = itertools.count()
        self.visits = asyncio.Semaphore(VISITS_MAX)
        self.inboxes, self.abandoned = [], []
        self.turns = itertools.cycle(range(shape.clients))
        self.acknowledged, self.events = set(), 0

    async def begin(self):
        self.publishers = [await Connection.open(node, f"publisher-{node.name}", **SUPERUSER) for node in self.nodes]
        self.watcher = await Connection.open(self.nodes[0], "watcher", self.count_event, **SUPERUSER)
        await self.watcher.subscribe("$events/#")
        self.inboxes = await asyncio.gather(*(self.new_inbox() for _ in range(self.shape.clients)))

    async def run_round(self):
        """A machine that cannot keep the pace takes longer, and does the same work."""
        shape = self.shape
        jobs = Inbox(f"jobs-{next(self.numbers)}")
        workers = [await self.connect(f"{jobs.name}-{number}", jobs, expiry_s=shape.round_s) for number in range(2)]
        for worker in workers:
            await worker.subscribe(f"$share/{jobs.name}/inbox/{jobs.name}")
        work = [
            (shape.messages, lambda: self.send(self.random.choice(self.inboxes))),
            (shape.jobs, lambda: self.send(jobs)),
            (shape.retained, self.retain),
            (shape.clients // 3, self.next_visit),
        ]
        began, ticks = time.monotonic(), shape.round_s * TICKS_PER_S
        running = set()
        for tick in range(ticks):
            for count, step in work:
                running.update(asyncio.create_task(step()) for _ in range(count * tick // ticks, count * (tick + 1) // ticks))
            await asyncio.sleep(max(0, began + (tick + 1) / TICKS_PER_S - time.monotonic()))
            while True:
                done = {task for task in running if task.done()}
                running -= done
                for task in done:
                    task.result()
                if len(running) < 5 * WINDOW:
                    break
                await asyncio.sleep(0.02)
        await asyncio.gather(*running)
        await jobs.until_received()
        for worker in workers:
            await worker.close()

    async def end(self):
        """Drains and ends all sessions, except those of workers, which expire."""
        check(self.events > 0, "no event arrived")
        recent = self.abandoned[-(ABANDONED_ROUNDS + 1) * self.shape.clients // 20:]
        await asyncio.gather(*(self.visit(inbox, expiry_s=0) for inbox in self.inboxes))
        await asyncio.gather(*(self.visit(Inbox(name), expiry_s=0, clean=True) for name in recent))
        for connection in [*self.publishers, self.watcher]:
            await connection.close()

    def count_event(self, _payload):
        self.events += 1

    async def connect(self, client_id, inbox, **options):
        return await Connection.open(self.random.choice(self.nodes), client_id, inbox.receive, **options, **SUPERUSER)

    async def new_inbox(self):
        inbox = Inbox(f"phone-{next(self.numbers)}")
        async with self.visits:
            connection = await self.connect(inbox.name, inbox, expiry_s=DAY_S)
            await connection.subscribe(f"inbox/{inbox.name}")
            await connection.close()
        return inbox

    async def visit(self, inbox, expiry_s=None, clean=False):
        async with self.visits:
            connection = await self.connect(inbox.name, inbox, expiry_s=DAY_S, clean=clean)
            await inbox.until_received()
            await connection.close(expiry_s)

    async def next_visit(self):
        slot = next(self.turns)
        inbox = self.inboxes[slot]
        # A third are visited in a round, and a twentieth abandoned.
        if self.random.random() >= 3 / 20:
            await self.visit(inbox)
            return
        self.inboxes[slot] = await self.new_inbox()
        self.abandoned.append(inbox.name)
        # It leaves its queue behind.
        async with self.visits:
            connection = await self.connect(inbox.name, inbox, expiry_s=DAY_S, clean=False)
            await connection.close(ABANDONED_ROUNDS * self.shape.round_s)

    async def send(self, inbox):
        number = next(self.numbers)
        key = mqtt.user_property("magpie-key", str(number)) if number % 20 == 0 else b""
        payload = number.to_bytes(8) + self.random.randbytes(self.shape.payload_bytes - 8)
        inbox.open[number] = False
        await self.random.choice(self.publishers).publish(f"inbox/{inbox.name}", payload, properties=key)
        self.acknowledged.add(number)
        if number in inbox.open:
            inbox.open[number] = True

    async def retain(self):
        expiry = b"\x02" + struct.pack("!I", self.shape.round_s // 2)
        topic = f"status/{next(self.numbers)}"
        await self.random.choice(self.publishers).publish(topic, self.random.randbytes(200), retain=True, properties=expiry)
