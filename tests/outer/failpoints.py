#!/usr/bin/env python3
"""Kills a node between every two steps of the QoS 1 and QoS 2 flows, in both directions, and looks at what its clients get.

    cargo build --locked --package magpie-cli --bin magpie
    tests/outer/failpoints.py --magpie target/debug/magpie                          # one point of each phase of each flow
    tests/outer/failpoints.py --magpie target/debug/magpie --all                    # every point, on the client's node and on the leader
    tests/outer/failpoints.py --magpie target/debug/magpie --only "QoS 2 in"        # the points whose name has this in it

The binary is a test build: at an armed point it kills itself, as kill -9 would. Each point tells that it was hit, and the node must
be gone by that signal. The client then goes on, on whichever node is left, and has to come to the end of its flow: at QoS 2 exactly once
and with the packet id that it began with, at QoS 1 at least once.
"""

import signal
import struct
import sys
import time

import packets
from kit.cluster import Cluster, partition_of
from kit.mqtt.blocking import Client
from packets import PUBACK, PUBCOMP, PUBLISH, PUBREC, PUBREL, UNSUBACK, Closed
from report import Failure, Suite, check, parser_of, say, wait_until

# The connection is gone, or an answer has not come in time.
LOST = (Closed, TimeoutError)
# First byte of the records that carry a step into a partition.
ATTACH, DETACH, SUBSCRIBE_RECORD, BIND, RECEIVED, RELEASE = 6, 7, 8, 10, 11, 13
BACK_WITHIN_S = 25
# How long a CONNACK waits for what another node hands over, and where one is asked.
CONFIRM_WITHIN_S = 0.5
ASKED = ("takeover", "DISCONNECT")


def main():
    parser = parser_of(__doc__)
    parser.add_argument("--all", action="store_true", help="every point")
    parser.add_argument("--only", default="", help="points whose name has this in it")
    arguments = parser.parse_args()
    suite = Suite("failpoints", arguments.seed)
    with Cluster(arguments.magpie).with_fail_points() as cluster:
        field = Field(cluster, suite.random)
        for point in chosen(arguments, suite.random):
            suite.step(point.name, field.trial, point)
        for handover in handovers():
            if arguments.only in handover.name:
                suite.step(handover.name, handover.run, field)
    return suite.end()


def chosen(arguments, random):
    if arguments.only:
        return [point for point in points() if arguments.only in point.name]
    if arguments.all:
        return points()
    phases = {}
    for point in points():
        phases.setdefault((point.flow, point.phase), []).append(point)
    return [random.choice(of_phase) for of_phase in phases.values()]


class Point:
    """Where a node dies: at `step` of a flow, while the client is at `phase`; `about` makes the bytes that the hit is about."""

    def __init__(self, flow, phase, step, place, about=None, leader_elsewhere=False):
        self.flow, self.phase, self.step, self.place, self.about = flow, phase, step, place, about
        self.leader_elsewhere = leader_elsewhere
        where = "" if place == "client" else " on the leader, which is the client's node" if not leader_elsewhere else " on the leader"
        self.name = f"{flow.name}, {phase}: {step}{where}"


class Record:
    """A step that is made safe: it goes into a batch on the client's node, to the leader, to its disk, and is applied."""

    def __init__(self, kind=None):
        """Without a kind: a publish, which is known by its topic."""
        self.kind = kind

    def about(self, trial):
        if self.kind is None:
            return trial.topic.encode()
        name = trial.client.encode()
        return bytes((self.kind,)) + struct.pack("<H", len(name)) + name

    def partition(self, trial):
        return partition_of(trial.topic if self.kind in (None, RELEASE) else trial.client)


ON_LEADER = ("leader.taken", "log.encoded", "log.written", "log.synced", "applied")


def points():
    """Every point, flow by flow, in the order of the steps."""
    for flow in (InboundQos2, InboundQos1, OutboundQos2, OutboundQos1, Connecting, TakingOver, Subscribing):
        for phase, (steps, record) in flow.phases.items():
            before, after = steps
            for step in before:
                yield Point(flow, phase, step, "client")
            if record:
                yield Point(flow, phase, "stream.batched", "client", record)
                for elsewhere in (True, False):
                    # Where the leader is the client's node, the steps between are one process's as well: the first and the last will do.
                    for step in ON_LEADER if elsewhere else ("log.written", "applied"):
                        yield Point(flow, phase, step, "leader", record, leader_elsewhere=elsewhere)
            for step in after:
                yield Point(flow, phase, step, "client")


def session(node, client_id, clean=False):
    return Client(node.mqtt, client_id, 4, seconds=12, clean=clean)


class Field:
    """The cluster that the points are tried on, one after the other."""

    def __init__(self, cluster, random):
        self.cluster, self.random, self.number = cluster, random, 0

    def trial(self, point):
        """Leaders move back to where they were before the last point; one that moves at the wrong time is tried again."""
        for attempt in range(3):
            self.cluster.wait_ready()
            self.number += 1
            trial = point.flow(self, point, self.number)
            try:
                trial.prepare()
                trial.run()
                trial.check_hit()
                return trial.verify()
            except NotHit:
                if attempt == 2:
                    raise
            finally:
                trial.end()


class NotHit(Failure):
    """The point was not come to."""


class Trial:
    """One flow with one point in it."""

    def __init__(self, field, point, number):
        self.field, self.point, self.cluster = field, point, field.cluster
        self.client, self.topic = f"client-{number:03}", f"topic/{number:03}"
        self.victim = None
        self.armed = False
        self.wire = None
        self.lost = 0
        self.observer = f"observer-{number:03}"

    def prepare(self):
        """Chooses the client's node and the one that dies, and makes the sessions."""
        nodes, point = self.cluster.nodes, self.point
        if point.place == "leader":
            leader = self.cluster.leader_of(point.about.partition(self))
            self.node = self.field.random.choice([node for node in nodes if (node is not leader) == point.leader_elsewhere])
        else:
            leader = None
            self.node = self.field.random.choice(nodes)
        self.victim = leader or self.node
        # Known before the fault, and offline.
        first = session(self.node, self.observer)
        first.subscribe(self.topic, qos=2)
        first.disconnect()

    def at(self, phase):
        """The client is about to begin a phase: arms the point if it is the one."""
        if phase != self.point.phase or self.armed:
            return
        self.armed = True
        if self.point.step.startswith("kill"):
            return
        if self.point.place == "leader" and self.cluster.leader_of(self.point.about.partition(self)) is not self.victim:
            raise NotHit("the leader has moved")
        about = self.point.about.about(self) if self.point.about else self.about()
        self.victim.arm(f"{self.point.step} {about.hex()} 1 kill")
        # The nodes look every 2 ms.
        time.sleep(0.03)

    def about(self):
        if self.point.step.startswith("progress"):
            return struct.pack("<H", partition_of(self.client))
        return self.client.encode()

    def came(self, phase):
        """The client has what a phase ends with: here is where a node dies that has written it."""
        if phase == self.point.phase and self.armed and self.point.step.startswith("kill") and self.victim.process.poll() is None:
            self.victim.kill()

    def check_hit(self):
        """The victim is dead, by the point."""
        self.wait_dead()
        check(self.victim.process.returncode == -signal.SIGKILL, f"{self.victim.name} ended with {self.victim.process.returncode}")
        if not self.point.step.startswith("kill"):
            check(self.point.step in self.victim.hit_point(), f"{self.point.step} was not hit")

    def wait_dead(self):
        try:
            wait_until("the node dies", 3, lambda: self.victim.process.poll() is not None)
        except Failure as error:
            raise NotHit(f"{self.victim.name} did not come to {self.point.step}") from error

    def connect(self):
        """On some node that is alive, another one than before if there is one; as long as it takes."""
        until = time.monotonic() + BACK_WITHIN_S
        while True:
            nodes = [node for node in self.cluster.nodes if node.process.poll() is None]
            nodes = [node for node in nodes if node is not self.node] or nodes
            self.node = self.field.random.choice(nodes)
            try:
                self.wire = session(self.node, self.client)
            except LOST:
                check(time.monotonic() < until, f"{self.client} cannot come back within {BACK_WITHIN_S} s")
                time.sleep(0.1)
                continue
            self.lost += 1
            check(self.wire.connack.is_session_present, "session present 0")
            return

    def run(self):
        """Drives the flow to its end, over as many connections as it takes."""
        until = time.monotonic() + 2 * BACK_WITHIN_S
        while True:
            try:
                return self.go_on()
            except LOST:
                check(time.monotonic() < until, "the flow does not come to its end")
                self.wire.close()
                self.connect()

    def observed(self, owed, repeats=False):
        """What the observer gets: all that is owed, in this order, and once each unless repeats are allowed."""
        receiver = Receiver(self, self.observer)
        receiver.until(lambda got: set(owed) <= set(got))
        receiver.settle()
        got = [payload for payload in receiver.taken]
        first = list(dict.fromkeys(got))
        check(first == owed and (repeats or got == owed), f"the observer got {got}, owed was {owed}")

    def end(self):
        if self.wire:
            self.wire.close()
        for node in self.cluster.nodes:
            node.disarm()
            if node.process.poll() is not None:
                node.start()

    def verify(self):
        raise NotImplementedError

    def told(self):
        return f"{self.victim.name} died" + (f", the client came back {self.lost} times" if self.lost > 1 else "" if self.lost else ", the client stayed")


class InboundQos2(Trial):
    """PUBLISH, PUBREC, PUBREL, PUBCOMP from the client; then the same packet id once more, for another message."""

    name = "QoS 2 in"
    phases = {
        "publish": ((("read",), ("answer.published", "send", "kill after PUBREC")), Record()),
        "release": ((("read",), ("answer.released", "send", "kill after PUBCOMP")), Record(RELEASE)),
    }
    packet_id = 7

    def prepare(self):
        super().prepare()
        self.wire = session(self.node, self.client)
        self.state, self.sent = "publish", False
        self.payloads = [b"first", b"second"]
        self.turn = 0

    def go_on(self):
        while self.turn < len(self.payloads):
            if self.state == "publish":
                self.at("publish")
                dup, self.sent = self.sent, True
                self.wire.send(packets.publish(self.topic, self.payloads[self.turn], 2, self.packet_id, 4, dup=dup))
                check(self.wire.require(PUBREC).packet_id == self.packet_id, "PUBREC for another packet id")
                self.state = "release"
                self.came("publish")
            self.at("release")
            self.wire.send(packets.acknowledge(PUBREL, self.packet_id))
            check(self.wire.require(PUBCOMP).packet_id == self.packet_id, "PUBCOMP for another packet id")
            self.state, self.sent = "publish", False
            self.turn += 1
            self.came("release")

    def verify(self):
        self.observed(self.payloads)
        return self.told()


class InboundQos1(Trial):
    name = "QoS 1 in"
    phases = {"publish": ((("read",), ("answer.published", "send", "kill after PUBACK")), Record())}

    def prepare(self):
        super().prepare()
        self.wire = session(self.node, self.client)
        self.payloads = [b"first", b"second"]
        self.turn, self.sent = 0, False

    def go_on(self):
        while self.turn < len(self.payloads):
            self.at("publish")
            dup, self.sent = self.sent, True
            self.wire.send(packets.publish(self.topic, self.payloads[self.turn], 1, self.turn + 1, 4, dup=dup))
            check(self.wire.require(PUBACK).packet_id == self.turn + 1, "PUBACK for another packet id")
            self.turn, self.sent = self.turn + 1, False
            self.came("publish")

    def verify(self):
        self.observed(self.payloads, repeats=True)
        return self.told()


class Outbound(Trial):
    """A message to the client, whose session it is; another client publishes it, on a node that does not die."""

    qos = 2

    def prepare(self):
        super().prepare()
        self.wire = session(self.node, self.client)
        self.wire.subscribe(self.topic, qos=self.qos)
        self.receiver = Receiver(self, self.client, self.wire)
        self.published = False

    def publish(self, payload):
        """By somebody else: until it is acknowledged, once at QoS 2."""
        other = next(node for node in self.cluster.nodes if node is not self.victim)
        name = f"publisher-{self.client}"
        wire, sent, acknowledged = None, False, False
        until = time.monotonic() + 2 * BACK_WITHIN_S
        while True:
            try:
                wire = wire or session(other, name)
                if not acknowledged:
                    dup, sent = sent, True
                    wire.send(packets.publish(self.topic, payload, self.qos, 1, 4, dup=dup))
                    wire.require(PUBACK if self.qos == 1 else PUBREC)
                    acknowledged = True
                if self.qos == 2:
                    wire.send(packets.acknowledge(PUBREL, 1))
                    wire.require(PUBCOMP)
                return wire.disconnect()
            except LOST:
                check(time.monotonic() < until, "the publisher does not get through")
                time.sleep(0.1)
                wire = None

    def go_on(self):
        if not self.published:
            self.at("deliver")
            self.published = True
            self.publish(b"first")
        self.receiver.wire = self.wire
        self.receiver.until(lambda got: b"first" in got and self.receiver.is_done())
        self.after_first()

    def after_first(self):
        if self.point.phase == "progress" and not self.armed:
            self.at("progress")
            if not self.point.step.startswith("kill"):
                self.wait_dead()

    def verify(self):
        if self.node.process.poll() is not None:
            self.wire.close()
            self.connect()
            self.receiver.wire = self.wire
        self.publish(b"second")
        self.run_receiver(lambda got: b"second" in got and self.receiver.is_done())
        self.receiver.settle()
        got = self.receiver.taken
        if self.qos == 2:
            check(got == [b"first", b"second"], f"the client got {got}")
        else:
            check(list(dict.fromkeys(got)) == [b"first", b"second"], f"the client got {got}")
        self.observed([b"first", b"second"], repeats=self.qos == 1)
        return self.told()

    def run_receiver(self, done):
        while True:
            try:
                return self.receiver.until(done)
            except LOST:
                self.wire.close()
                self.connect()
                self.receiver.wire = self.wire


class OutboundQos2(Outbound):
    name = "QoS 2 out"
    phases = {
        "deliver": ((("deliver",), ("answer.stored", "send.publish", "kill after PUBLISH")), Record(BIND)),
        "received": ((("read",), ("answer.stored", "send", "kill after PUBREL")), Record(RECEIVED)),
        "complete": ((("read", "kill after PUBCOMP"), ()), None),
        "progress": ((("progress.composed", "progress.reported"), ()), None),
        "leave": ((("detach",), ()), Record(DETACH)),
    }


class OutboundQos1(Outbound):
    name = "QoS 1 out"
    qos = 1
    phases = {
        "deliver": ((("deliver", "send.publish", "kill after PUBLISH"), ()), None),
        "received": ((("read", "kill after PUBACK"), ()), None),
        "progress": ((("progress.composed", "progress.reported"), ()), None),
        "leave": ((("detach",), ()), Record(DETACH)),
    }


class Connecting(Outbound):
    """A client comes back with something in flight, on another node, and the answer to its CONNECT is lost."""

    name = "CONNECT"
    phases = {"connect": (((), ("answer.attached", "send", "kill after CONNACK")), Record(ATTACH))}
    keeps_open = False

    def go_on(self):
        if not self.published:
            self.published = True
            self.publish(b"first")
            # In flight, under its packet id, and known as sent.
            packet = self.wire.require(PUBLISH)
            check(packet.payload == b"first" and not packet.dup, f"{packet}")
            self.receiver.note(packet)
            if self.keeps_open:
                self.left = self.wire
            else:
                self.wire.disconnect()
            self.at("connect")
            self.reconnect()
            self.came("connect")
        self.receiver.wire = self.wire
        self.receiver.until(lambda got: b"first" in got and self.receiver.is_done())

    def reconnect(self):
        """Once, on the node that the point is about."""
        place = self.point.place
        if place == "client":
            self.node = self.victim
        elif self.point.leader_elsewhere:
            self.node = self.field.random.choice([node for node in self.cluster.nodes if node is not self.victim])
        else:
            self.node = self.victim
        try:
            self.wire = session(self.node, self.client)
            check(self.wire.connack.is_session_present, "session present 0")
        except LOST:
            self.connect()


class TakingOver(Connecting):
    """The same, while the old connection still lives on another node, and hands over."""

    name = "takeover"
    phases = {
        "connect": (((), ("answer.attached", "send", "kill after CONNACK")), Record(ATTACH)),
        "hand over": ((("detach",), ()), Record(DETACH)),
    }
    keeps_open = True

    def prepare(self):
        super().prepare()
        if self.point.phase == "connect" and self.point.place == "client":
            # The old connection is elsewhere than on the node that is to die.
            self.victim = self.field.random.choice([node for node in self.cluster.nodes if node is not self.node])

    def reconnect(self):
        if self.point.phase == "hand over":
            self.at("hand over")
            others = [node for node in self.cluster.nodes if node not in (self.node, self.victim)]
            self.node = self.field.random.choice(others)
            try:
                self.wire = session(self.node, self.client)
                check(self.wire.connack.is_session_present, "session present 0")
            except LOST:
                self.connect()
        else:
            super().reconnect()


class Subscribing(Outbound):
    """SUBSCRIBE: what comes after SUBACK is delivered; without SUBACK the client asks again."""

    name = "SUBSCRIBE"
    phases = {"subscribe": ((("read",), ("send", "kill after SUBACK")), Record(SUBSCRIBE_RECORD))}

    def prepare(self):
        Trial.prepare(self)
        self.wire = session(self.node, self.client)
        self.receiver = Receiver(self, self.client, self.wire)
        self.published = self.subscribed = False

    def go_on(self):
        if not self.subscribed:
            self.at("subscribe")
            self.wire.subscribe(self.topic, qos=2)
            self.subscribed = True
            self.came("subscribe")
        super().go_on()


class Receiver:
    """Takes messages as a client has to: at QoS 2 by packet id, from PUBLISH to PUBCOMP, across connections."""

    def __init__(self, trial, client, wire=None):
        self.trial, self.client, self.wire = trial, client, wire
        self.open = {}  # packet id -> payload, from PUBLISH to PUBREL
        self.begun = {}  # payload -> packet id, of QoS 2
        self.taken = []
        self.own = wire is None

    def is_done(self):
        return not self.open

    def note(self, packet):
        """A PUBLISH: a new message, or the same again."""
        if packet.qos != 2:
            self.taken.append(packet.payload)
            return
        known = self.open.get(packet.packet_id)
        check(known in (None, packet.payload), f"{self.client}: packet id {packet.packet_id} was {known}, is {packet.payload}")
        if known is None:
            before = self.begun.get(packet.payload)
            check(before is None, f"{self.client}: {packet.payload} under packet id {packet.packet_id}, before under {before}")
            self.begun[packet.payload] = packet.packet_id
            self.open[packet.packet_id] = packet.payload
            self.taken.append(packet.payload)
        else:
            check(packet.dup, f"{self.client}: {packet.payload} again without DUP")

    def until(self, done):
        """Takes what comes until this is true of all that was taken."""
        until = time.monotonic() + 2 * BACK_WITHIN_S
        while not done(self.taken):
            check(time.monotonic() < until, f"{self.client} got {self.taken} and no more, open is {self.open}")
            self.step(1)

    def settle(self):
        """What comes once more comes now."""
        until = time.monotonic() + 0.6
        while time.monotonic() < until:
            self.step(0.3)
        if self.own:
            self.wire.disconnect()

    def step(self, seconds):
        try:
            if self.wire is None:
                nodes = [node for node in self.trial.cluster.nodes if node.process.poll() is None]
                self.wire = session(self.trial.field.random.choice(nodes), self.client)
            self.take(self.wire.receive(seconds=seconds))
        except TimeoutError:
            pass
        except Closed:
            if not self.own:
                raise
            self.wire = None
            time.sleep(0.1)

    def take(self, packet):
        mine = not self.own
        if packet.kind == PUBLISH:
            self.note(packet)
            if mine:
                self.trial.came("deliver")
                self.leave()
                self.trial.at("received")
            self.wire.answer(packet)
            if mine and packet.qos == 1:
                self.trial.came("received")
        elif packet.kind == PUBREL:
            self.open.pop(packet.packet_id, None)
            if mine:
                self.trial.came("received")
                self.trial.at("complete")
            self.wire.answer(packet)
            if mine:
                self.trial.came("complete")
        else:
            raise Failure(f"{self.client}: {packet}")

    def leave(self):
        """In order, with the message unacknowledged: it has to come again under its packet id, with DUP."""
        trial = self.trial
        if trial.point.phase == "leave" and not trial.armed:
            trial.at("leave")
            self.wire.disconnect()
            raise Closed("took leave")


class Handover:
    """Nobody dies, or the node does that told all to the others: what was sent and not acknowledged comes again on another node, with DUP and the packet id that it had."""

    def __init__(self, qos, way, is_received=False, unsubscribes=False):
        """Received: the client has sent PUBREC and seen PUBREL. What is in flight is completed also if the client unsubscribes [MQTT-3.10.4-3]."""
        self.qos, self.way, self.is_received, self.unsubscribes = qos, way, is_received, unsubscribes
        self.name = f"QoS {qos} out, {'received' if is_received else 'in flight'}{', UNSUBSCRIBE' if unsubscribes else ''}: {way}"

    def run(self, field):
        """Again if CONNACK took so long that it no longer waited for the node that was to hand over, which stood still perhaps."""
        for attempt in range(3):
            field.cluster.wait_ready()
            field.number += 1
            self.connected_after = 0
            try:
                self.try_once(field)
                return f"at attempt {attempt + 1}" if attempt else None
            except Failure as error:
                is_late = self.way in ASKED and self.connected_after >= CONFIRM_WITHIN_S
                if attempt == 2 or not is_late:
                    raise
                say(f"       CONNACK after {self.connected_after:.1f} s: {error}")

    def try_once(self, field):
        client, topic = f"client-{field.number:03}", f"topic/{field.number:03}"
        old, new = field.random.sample(field.cluster.nodes, 2)
        wire = session(old, client)
        wire.subscribe(topic, qos=self.qos)
        # The first one is completed, so that the ids do not begin with 1.
        payloads = [b"zero", b"one", b"two", b"three"]
        came = {}
        publisher = session(new, f"publisher-{client}", clean=True)
        for number, payload in enumerate(payloads):
            publisher.publish_fully(topic, payload, self.qos, number + 1)
            packet = wire.require(PUBLISH)
            check(packet.payload == payload and not packet.dup, f"{packet} in place of {payload}")
            came[payload] = packet.packet_id
            if payload == b"zero":
                self.complete(wire, packet.packet_id)
            elif self.is_received:
                wire.answer(packet)
                wire.require(PUBREL)
        publisher.disconnect()
        if self.unsubscribes:
            wire.send(packets.unsubscribe([topic], 2, 4))
            wire.require(UNSUBACK)
        if self.way == "drain":
            old.stop()
        elif self.way == "kill -9":
            old.kill()
        elif self.way == "DISCONNECT":
            wire.disconnect()
        began = time.monotonic()
        try:
            again = patient(new, client)
            self.connected_after = time.monotonic() - began
            check(again.connack.is_session_present, "session present 0")
            for payload in payloads[1:]:
                packet = again.receive(seconds=12)
                if (packet.kind, packet.packet_id) == (PUBREL, self.completed_again(came[b"zero"])):
                    again.answer(packet)
                    packet = again.receive(seconds=12)
                expected = (PUBREL, b"", came[payload], False) if self.is_received else (PUBLISH, payload, came[payload], True)
                check((packet.kind, packet.payload, packet.packet_id, packet.dup) == expected, f"{packet}, expected was {expected}")
            for payload in payloads[1:]:
                if self.is_received:
                    again.send(packets.acknowledge(PUBCOMP, came[payload]))
                else:
                    self.complete(again, came[payload])
            again.disconnect()
            wire.close()
        finally:
            if old.process.poll() is not None:
                old.start()

    def completed_again(self, packet_id):
        """After a death, the end of what was completed in the last second may come again."""
        return packet_id if self.way == "kill -9" and self.qos == 2 else None

    def complete(self, wire, packet_id):
        if self.qos == 1:
            return wire.send(packets.acknowledge(PUBACK, packet_id))
        wire.send(packets.acknowledge(PUBREC, packet_id))
        check(wire.require(PUBREL).packet_id == packet_id, "PUBREL for another packet id")
        wire.send(packets.acknowledge(PUBCOMP, packet_id))


def patient(node, client):
    """As `session`, while the others elect leaders."""
    until = time.monotonic() + BACK_WITHIN_S
    while True:
        try:
            return session(node, client)
        except LOST:
            check(time.monotonic() < until, f"{client} is not let in")
            time.sleep(0.1)


def handovers():
    yield Handover(1, "kill -9", unsubscribes=True)
    yield Handover(2, "kill -9", unsubscribes=True)
    yield Handover(2, "kill -9")
    yield Handover(2, "kill -9", is_received=True)
    for way in ("takeover", "DISCONNECT", "drain"):
        yield Handover(1, way)
        yield Handover(2, way)
        yield Handover(2, way, is_received=True)
        yield Handover(1, way, unsubscribes=True)


if __name__ == "__main__":
    sys.exit(main())
