"""The steady load of a messenger, in rounds. It also checks that every acknowledged message reaches its inbox.

In each round: messages go to random inboxes at an even pace, every twentieth with an idempotency key; a third of the clients connect and
drain their queues; a twentieth are abandoned for new ones; retained messages on new topics expire; and two workers of a new shared subscription
take jobs. One client reads the events throughout.
"""

import asyncio
import itertools
import struct
import time
from dataclasses import dataclass

import packets as mqtt
from kit.mqtt.asynchronous import PATIENCE_S, WINDOW, AsyncClient
from report import check

TICKS_PER_S = 20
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


class Rounds:
    def __init__(self, nodes, shape, random):
        self.nodes, self.shape, self.random = nodes, shape, random
        self.numbers = itertools.count()
        self.visits = asyncio.Semaphore(VISITS_MAX)
        self.inboxes, self.abandoned = [], []
        self.turns = itertools.cycle(range(shape.clients))
        self.acknowledged, self.events = set(), 0

    async def begin(self):
        self.publishers = [await AsyncClient(f"publisher-{node.name}").connect(node.mqtt, **SUPERUSER) for node in self.nodes]
        self.watcher = await AsyncClient("watcher", self.count_event).connect(self.nodes[0].mqtt, **SUPERUSER)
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

    async def connect(self, client_id, inbox, expiry_s, clean=True):
        client = await AsyncClient(client_id, inbox.receive).connect(self.random.choice(self.nodes).mqtt, expiry_s, clean=clean, **SUPERUSER)
        check(clean or client.connack.is_session_present, f"{client_id}: the session is gone")
        return client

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
