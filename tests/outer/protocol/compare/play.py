"""Plays a conversation on one broker, and notes what each client saw, period by period: one ends whenever all is quiet."""

import asyncio
import itertools
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field

import packets
from kit.mqtt.asynchronous import Connection
from kit.mqtt.decoding import Packet
from protocol.compare import wire
from protocol.compare.steps import AT_ONCE, CLOSING, QUIET, SAME_SEGMENT, Conversation, Step, lasts

ROOT = "compare/"
# Longer than any answer takes on a machine that is busy.
ANSWER_WITHIN_S = 30.0
# In place of the number of a step: what answers it is not compared.
UNSEEN = -2


@dataclass(frozen=True)
class Seen:
    """Something that a client saw: an answer to a step, a message, the end of its connection."""

    kind: str
    step: int = -1
    what: str = ""
    message: wire.Publish | None = None
    # Of a message that this session had received and not finished when its connection ended: whether it came under the same packet id.
    again: str = ""

    def __str__(self) -> str:
        if not self.message:
            return f"{self.kind} {self.what}" + (f" (step {self.step + 1})" if self.step >= 0 else "")
        message = self.message
        words = [f"{message.topic} {message.payload or '-'} qos={message.qos}"]
        words += [name for name in ("retain", "dup") if getattr(message, name)]
        words += [f"id={number}" for number in message.subscriptions]
        words += ["expires"] * message.expires + list(message.others) + ([self.again] if self.again else [])
        return " ".join(words)


# What was seen by whom, in one period.
Period = dict[str, list[Seen]]


class Different(Exception):
    """What came is not what comes from the other broker."""


class Broken(Exception):
    """The broker itself is not well."""


class Watcher(Connection):
    """Sees all messages that a node hands out, for all conversations at once: so they know when something has happened that no client of theirs sees."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.plays: dict[str, Callable[[wire.Publish], None]] = {}
        self.pings: list[asyncio.Future[None]] = []
        self.ready: asyncio.Future[None]

    async def watch(self) -> None:
        self.ready = asyncio.get_running_loop().create_future()
        await self.open(self.port)
        self.transport.write(packets.connect(f"watcher-{self.port}", 5) + packets.subscribe([ROOT + "#"], 1, 1))
        # `wait_for` would forget that the task is cancelled if the answer comes just then.
        async with asyncio.timeout(ANSWER_WITHIN_S):
            await self.ready

    def connection_lost(self, _error: Exception | None) -> None:
        error = Broken(f"port {self.port} has closed the connection of the watcher")
        for waiting in (self.ready, *self.pings):
            if not waiting.done():
                waiting.set_exception(error)
        self.pings = []

    def handle(self, packet: Packet) -> None:
        if packet.kind == packets.PUBLISH:
            if packet.qos:
                self.send(packets.acknowledge(packets.PUBACK, packet.packet_id))
            _, key, _ = packet.topic.split("/", 2)
            if key in self.plays:
                self.plays[key](wire.comparable(packet))
        elif packet.kind == packets.SUBACK:
            self.ready.set_result(None)
        elif packet.kind == packets.PINGRESP:
            self.pings.pop(0).set_result(None)

    def ping(self) -> asyncio.Future[None]:
        pong: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        if self.transport.is_closing():
            pong.set_exception(Broken(f"port {self.port} has closed the connection of the watcher"))
            return pong
        self.pings.append(pong)
        self.transport.write(packets.PING)
        return pong


@dataclass
class Broker:
    """Where conversations are played: one port for each node. The reference is the other broker, which says what is to be seen."""

    name: str
    ports: list[int]
    is_reference: bool = False
    watchers: list[Watcher] = field(default_factory=list)
    # How long to wait for what the reference has shown.
    patience_s: float = 8.0
    # How long nothing more has to come after it.
    settle_s: float = 0.03
    # When a node was last seen without a majority (`time.monotonic`).
    unwell_at: float = float("-inf")

    async def open(self) -> None:
        self.watchers = [Watcher(port) for port in self.ports]
        for watcher in self.watchers:
            await self.watch_by(watcher)

    async def reopen(self) -> None:
        """A node that was without a majority has closed its clients. What went on until it is watched again does not count."""
        for watcher in self.watchers:
            if watcher.transport.is_closing():
                self.unwell_at = time.monotonic()
                await self.watch_by(watcher)
                self.unwell_at = time.monotonic()

    async def watch_by(self, watcher: Watcher) -> None:
        for _ in range(60):
            try:
                return await watcher.watch()
            except (Broken, OSError, TimeoutError):
                self.unwell_at = time.monotonic()
                await asyncio.sleep(1)
        raise Broken(f"port {watcher.port} lets nobody in")


class Person:
    """A client with what it remembers from one connection to the next."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.connections = 0
        self.line: Line | None = None
        self.packet_ids = itertools.count(1)
        # No Local and Retain As Published by filter.
        self.subscribed: dict[str, tuple[int, int]] = {}
        # The CONNECT with the will that the last connection left.
        self.left_will: Step | None = None
        self.connect = Step(name, "connect")
        # Which acknowledgements wait: none, all, or PUBCOMP only.
        self.hold = 0
        self.forget()

    def forget(self) -> None:
        self.held: list[bytes] = []
        # By packet id: messages that came and are not finished.
        self.unfinished: dict[int, wire.Publish] = {}

    def is_busy(self) -> bool:
        """Whether something is to come by itself: a PUBREL."""
        return self.line is not None and not self.hold and not self.line.transport.is_closing() and bool(self.unfinished)


class Line(Connection):
    """One connection."""

    def __init__(self, play: "Play", person: Person, step: Step, index: int) -> None:
        person.connections += 1
        person.connect = step
        self.play, self.person, self.connect, self.index = play, person, step, index
        self.name = f"{person.name}{person.connections}"
        self.version = step.number("version")
        # Whether the client has ended it, and whether another connection takes its place: what still comes then is a matter of time. It is not
        # acknowledged, so that the next connection tells of it.
        self.is_leaving = False
        self.is_replaced = False
        self.reason = ""
        self.aliases: dict[int, str] = {}
        self.own_aliases: dict[int, str] = {}
        self.remembered = dict(person.unfinished)
        self.waiting: dict[tuple[int, int], tuple[int, asyncio.Future[None]]] = {}
        self.pings: list[asyncio.Future[None]] = []

    def connection_lost(self, error: Exception | None) -> None:
        if not self.is_leaving:
            self.note(Seen("closed", what=self.reason))
        for _, answered in self.waiting.values():
            if not answered.done():
                answered.set_result(None)
        for pong in self.pings:
            if not pong.done():
                pong.set_result(None)
        super().connection_lost(error)

    def note(self, seen: Seen) -> None:
        self.play.note(self.name, seen)

    def expect(self, kind: int, packet_id: int, index: int) -> asyncio.Future[None]:
        answered: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.waiting[kind, packet_id] = index, answered
        return answered

    def ping(self) -> asyncio.Future[None]:
        pong: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.pings.append(pong)
        self.transport.write(packets.PING)
        return pong

    def handle(self, packet: Packet) -> None:
        kind, packet_id = packet.kind, packet.packet_id
        if kind == packets.PUBLISH:
            self.take_message(wire.comparable(packet))
        elif kind == packets.PUBREL:
            self.take_release(packet_id)
        elif kind == packets.PINGRESP:
            if self.pings:
                self.pings.pop(0).set_result(None)
        elif kind == packets.DISCONNECT:
            self.reason = f"{packet.code:#x}"
        elif kind == packets.CONNACK:
            present = packet.is_session_present
            if not present:
                self.person.forget()
                self.remembered = {}
            self.answer(kind, 0, "accepted" + ", session present" * present if packet.code == 0 else "refused")
        elif kind in (packets.SUBACK, packets.UNSUBACK):
            self.answer(kind, packet_id, packet.payload.hex(" "))
        elif kind == packets.PUBREC and packet.code < 0x80:
            self.write(packets.acknowledge(packets.PUBREL, packet_id))
        else:
            # A broker need not report that no subscription matches (0x10) [3.4.2.1].
            self.answer(packets.PUBCOMP if kind == packets.PUBREC else kind, packet_id, "taken" if packet.code < 0x80 else "refused")

    def answer(self, kind: int, packet_id: int, what: str) -> None:
        index, answered = self.waiting.pop((kind, packet_id), (-1, None))
        if not self.is_leaving and index != UNSEEN:
            self.note(Seen("answer" if answered else "answer to nothing", index, what))
        if answered and not answered.done():
            answered.set_result(None)

    def take_message(self, message: wire.Publish) -> None:
        if message.alias:
            topic = message.topic or self.aliases.get(message.alias, "no such alias")
            self.aliases[message.alias] = topic
            message = wire.Publish(**{**message.__dict__, "topic": topic, "alias": 0})
        message = wire.Publish(**{**message.__dict__, "topic": message.topic.removeprefix(self.play.prefix)})
        if self.is_leaving or self.is_replaced:
            return
        person, packet_id = self.person, message.packet_id
        again = ""
        for known_id, known in self.remembered.items():
            if (known.topic, known.payload) == (message.topic, message.payload) and message.qos:
                again = "again" if known_id == packet_id else "again under another packet id"
        self.note(Seen("message", message=message, again=again))
        if not message.qos:
            return
        person.unfinished[packet_id] = message
        if message.qos == 1:
            self.acknowledge(packets.PUBACK, packet_id, 1)
        else:
            self.acknowledge(packets.PUBREC, packet_id, 1)

    def take_release(self, packet_id: int) -> None:
        if self.is_leaving or self.is_replaced:
            return
        if packet_id in self.remembered:
            self.note(Seen("release", what=self.remembered[packet_id].payload))
        self.acknowledge(packets.PUBCOMP, packet_id, 2)

    def acknowledge(self, kind: int, packet_id: int, least: int) -> None:
        """Now or later: held are all acknowledgements (`hold=1`), or PUBCOMP only (`hold=2`)."""
        data = packets.acknowledge(kind, packet_id)
        if self.person.hold == 1 or self.person.hold == least:
            self.person.held.append(data)
        else:
            self.write(data)

    def write(self, data: bytes) -> None:
        if self.is_leaving or self.transport.is_closing():
            return
        for first, body in packets.split(data)[0]:
            if first >> 4 in (packets.PUBACK, packets.PUBCOMP):
                self.person.unfinished.pop(int.from_bytes(body[:2], "big"), None)
        self.transport.write(data)


def has_all(expected: Period, mine: Period) -> bool:
    """Whether each client has all the messages that it had with the other broker."""
    def messages(seen: list[Seen]) -> set[tuple[str, str]]:
        return {(one.message.topic, one.message.payload) for one in seen if one.message}

    return all(messages(seen) <= messages(mine.get(who, [])) for who, seen in expected.items() if not who.startswith("node"))


class Play:
    """One conversation on one broker. With what was expected of each period, a period ends when that has come, and the play when it does not."""

    def __init__(self, broker: Broker, conversation: Conversation, key: str, differences: Callable[[Period, Period, Conversation, int], list[str]],
                 expected: list[Period] | None = None, patience_s: float = 0) -> None:
        self.broker, self.conversation, self.key, self.expected = broker, conversation, key, expected
        self.patience_s = patience_s or broker.patience_s
        self.differences = differences
        self.prefix = f"{ROOT}{key}/"
        self.people: dict[str, Person] = {}
        self.periods: list[Period] = [self.new_period()]
        self.count = 0
        self.changed = asyncio.Event()
        self.at = 0

    def new_period(self) -> Period:
        return defaultdict(list, {f"node{number}": [] for number, _ in enumerate(self.broker.watchers, 1)})

    def note(self, who: str, seen: Seen) -> None:
        self.periods[-1][who].append(seen)
        self.count += 1
        self.changed.set()

    async def run(self) -> list[Period]:
        for number, watcher in enumerate(self.broker.watchers):
            watcher.plays[self.key] = lambda message, name=f"node{number + 1}": self.note(  # type: ignore[misc]
                name, Seen("message", message=wire.Publish(**{**message.__dict__, "topic": message.topic.removeprefix(self.prefix)})))
        try:
            at = 0
            while at < len(self.conversation):
                end = at + 1
                while end < len(self.conversation) and self.conversation[end].pace == SAME_SEGMENT:
                    end += 1
                if self.conversation[at].pace == QUIET and at:
                    await self.quiet()
                self.at = at
                await self.segment(at, end)
                at = end
            await self.quiet(at_the_end=True)
            return self.periods
        finally:
            for watcher in self.broker.watchers:
                del watcher.plays[self.key]
            for person in self.people.values():
                if person.line:
                    person.line.is_leaving = True
                    person.line.transport.close()

    async def segment(self, start: int, end: int) -> None:
        """Sends these steps of one client in one write, and waits until they are acknowledged."""
        steps = self.conversation[start:end]
        person = self.people.setdefault(steps[0].client, Person(steps[0].client))
        if steps[0].verb == "connect":
            await self.open(person, steps[0], start)
        line = person.line
        if not line:
            return
        data, answers = b"", []
        for index, step in enumerate(steps, start):
            more, answer = self.packet(line, step, index)
            data += more
            if answer:
                answers.append(answer)
        leaves = steps[-1].verb in CLOSING
        if leaves:
            line.is_leaving = True
            person.line = None
            if steps[-1].verb == "break" or steps[-1].number("with_will"):
                person.left_will = line.connect
        if not line.transport.is_closing():
            if data:
                line.transport.write(data)
            if steps[-1].verb == "break":
                line.transport.write_eof()
        follower = self.conversation[end] if end < len(self.conversation) else None
        if leaves and not (follower and follower.pace == AT_ONCE and follower.verb == "connect" and not self.broker.is_reference):
            answers.append(line.closed)
        if answers:
            _, late = await asyncio.wait(answers, timeout=ANSWER_WITHIN_S)
            if late:
                raise Different(f"no answer to step {start + 1}, or one of its segment, within {ANSWER_WITHIN_S:.0f} s")

    async def open(self, person: Person, step: Step, index: int) -> None:
        if self.broker.is_reference:
            await self.end_last_connection(person, step)
        if person.line:
            person.line.is_replaced = True
        port = self.broker.ports[step.number("node") % len(self.broker.ports)]
        person.held = []
        line = Line(self, person, step, index)
        try:
            await line.open(port)
        except OSError as error:
            raise Different(f"no connection for step {index + 1}: {error}") from error
        person.line = line

    async def end_last_connection(self, person: Person, step: Step) -> None:
        """What Mosquitto 2.0.11 does wrong when a client comes back, in steps that it does right."""
        if step.number("clean") or not person.connections or not lasts(person.connect):
            person.subscribed.clear()
        old = person.line
        if old and old.connect.word("will"):
            # It drops the will of a session that goes on when another connection takes it over [3.1.2-8, 3.1.4-3].
            old.is_leaving = True
            old.transport.write_eof()
            await old.closed
            await self.quiet_by_pings()
            self.note(old.name, Seen("closed", what="0x8e" if old.version == 5 else ""))
            person.left_will = old.connect
        elif old and old.version == 5:
            # It closes the older connection without the DISCONNECT that tells why [3.1.4-3].
            old.reason = "0x8e"
        left = person.left_will
        person.left_will = None
        if left and wire.will_delay(left) and lasts(left) and step.number("clean"):
            # It drops a will that still waits when Clean Start ends the session [3.1.2-8]: another connection of the same client leaves it.
            other = await Connection().open(self.broker.ports[0])
            other.send(wire.connect(left.with_options(will_delay=0, expiry=0, clean=1), self.client_id(person), self.prefix))
            await other.receive(ANSWER_WITHIN_S)
            other.transport.write_eof()
            await other.closed
            await self.quiet_by_pings()

    def client_id(self, person: Person) -> str:
        return f"{self.key}-{person.name}"

    def packet(self, line: Line, step: Step, index: int) -> tuple[bytes, asyncio.Future[None] | None]:
        """The bytes of a step, and what tells that it is acknowledged."""
        person, version = line.person, line.version
        if step.verb == "connect":
            if self.broker.is_reference and not lasts(step):
                # Mosquitto 2.0.11 lets a will wait for its delay though the session has ended [3.1.2-8].
                step = step.with_options(will_delay=0)
            return wire.connect(step, self.client_id(person), self.prefix), line.expect(packets.CONNACK, 0, index)
        packet_id = next(person.packet_ids)
        if step.verb == "publish":
            alias, topic = step.number("alias"), step.word("topic")
            is_known = version == 5 and alias > 0 and line.own_aliases.get(alias) == topic
            line.own_aliases[alias] = topic
            kind = (None, packets.PUBACK, packets.PUBCOMP)[step.number("qos")]
            return wire.publish(step, version, packet_id, self.prefix, is_known), line.expect(kind, packet_id, index) if kind else None
        if step.verb == "subscribe":
            if self.broker.is_reference:
                if step.filters()[0].startswith("$share/"):
                    # Mosquitto 2.0.11 tells shared subscriptions, too, what is retained [3.3.1.3], which takes up the client's Receive Maximum.
                    step = step.with_options(handling=2)
                return self.subscribe_anew(line, step, index, packet_id)
            return wire.subscribe(step, version, packet_id, self.prefix), line.expect(packets.SUBACK, packet_id, index)
        if step.verb == "unsubscribe":
            for name in step.filters():
                person.subscribed.pop(name, None)
            return wire.unsubscribe(step, version, packet_id, self.prefix), line.expect(packets.UNSUBACK, packet_id, index)
        if step.verb == "disconnect":
            return wire.disconnect(step, version), None
        if step.verb == "hold":
            person.hold = 2 if step.number("completions") else 1
        elif step.verb == "release":
            person.hold = 0
            for data in person.held:
                line.write(data)
            person.held = []
        return b"", None

    def subscribe_anew(self, line: Line, step: Step, index: int, packet_id: int) -> tuple[bytes, asyncio.Future[None]]:
        """Mosquitto 2.0.11 keeps No Local and Retain As Published of the subscription that a new one replaces [3.8.4-3]: so the old one is ended before."""
        known = line.person.subscribed
        options = step.number("no_local"), step.number("as_published")
        data = b""
        if changed := [name for name in step.filters() if known.get(name, options) != options]:
            names = ",".join(changed)
            for kind, make, one in ((packets.UNSUBACK, wire.unsubscribe, step.with_options(filter=names)),
                                    (packets.SUBACK, wire.subscribe, step.with_options(filter=names, handling=2))):
                if kind == packets.UNSUBACK or line.version == 5:
                    other_id = next(line.person.packet_ids)
                    line.expect(kind, other_id, UNSEEN)
                    data += make(one, line.version, other_id, self.prefix)
        known.update(dict.fromkeys(step.filters(), options))
        return data + wire.subscribe(step, line.version, packet_id, self.prefix), line.expect(packets.SUBACK, packet_id, index)

    async def quiet(self, at_the_end: bool = False) -> None:
        """Until nothing is on its way; then the next period begins."""
        if self.expected is None:
            await self.quiet_by_pings()
        else:
            await self.quiet_by_comparison(len(self.periods) - 1, self.broker.settle_s * (5 if at_the_end else 1))
        self.periods.append(self.new_period())

    async def quiet_by_pings(self) -> None:
        """Mosquitto does one thing after the other: what an answer to PINGREQ tells is that all before it is done, and written."""
        idle = 0
        while idle < 2:
            count = self.count
            await self.ping_all()
            await asyncio.wait_for(asyncio.gather(*(watcher.ping() for watcher in self.broker.watchers)), ANSWER_WITHIN_S)
            await asyncio.sleep(0)
            idle = idle + 1 if self.count == count else 0

    async def ping_all(self) -> None:
        lines = [person.line for person in self.people.values() if person.line and not person.line.transport.is_closing()]
        if pongs := [line.ping() for line in lines if not any(kind == packets.CONNACK for kind, _ in line.waiting)]:
            _, late = await asyncio.wait(pongs, timeout=ANSWER_WITHIN_S)
            if late:
                raise Different(f"no PINGRESP within {ANSWER_WITHIN_S:.0f} s")

    async def quiet_by_comparison(self, period: int, settle_s: float) -> None:
        """Until all has come that came from the other broker, and a moment longer, for what should not come."""
        assert self.expected
        expected = self.expected[period]
        clock = asyncio.get_running_loop().time
        deadline = clock() + self.patience_s
        while True:
            self.changed.clear()
            found = self.differences(expected, self.periods[-1], self.conversation, period)
            if not found:
                # Then all acknowledgements have been read, too, and handshakes come to their end.
                await self.ping_all()
                # What may come or not is given more time: it must not come in the next period.
                await asyncio.sleep(settle_s * (1 if has_all(expected, self.periods[-1]) else 10))
                if not self.changed.is_set() and not any(person.is_busy() for person in self.people.values()):
                    return
                if clock() < deadline:
                    continue
                found = ["a handshake of QoS 2 does not come to its end"]
            if clock() > deadline:
                raise Different("\n".join(found))
            try:
                await asyncio.wait_for(self.changed.wait(), max(deadline - clock(), 0.001))
                # What comes together is looked at together.
                await asyncio.sleep(0.002)
            except TimeoutError:
                pass
