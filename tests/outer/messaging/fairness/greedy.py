"""A member who takes as much as the broker gives her. Each act checks that she has reached its limit."""

import asyncio
import dataclasses
import itertools
import json
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable

import packets
from kit.mqtt.asynchronous import PATIENCE_S
from kit.mqtt.decoding import Packet
from messaging.fairness.chatter import Phase
from messaging.fairness.others import REJECTED, Others
from messaging.fairness.service import (
    EXPIRY_S,
    HISTORY_BYTES,
    KEYS,
    PARTITIONS,
    PERSISTENT_S,
    QUEUED_BYTES,
    SESSIONS,
    Device,
    SmallService,
    connected,
    eventually,
    name_in,
    new_key,
)
from messaging.messenger.service import SETTINGS, Person
from report import check

NAME = "mallory"
PHASE_S = 7
# More than a connection's burst, so that only the broker slows her down.
IN_FLIGHT = 32
NOT_AUTHORIZED = 0x87
QUOTA_EXCEEDED = 0x97
BYTES_PER_SECOND = int(SETTINGS["session"]["publish_bytes_rate"].removesuffix("KiB")) << 10
LARGE = 30_000
Codes = Counter[int]


class HerDevice(Device):
    # The connection rate is limited by address.
    local_address = ("127.0.0.2", 0)
    acknowledges = True

    def handle(self, packet: Packet) -> None:
        if self.acknowledges or packet.kind != packets.PUBLISH:
            super().handle(packet)


class Greedy:
    """Her history quota applies per partition, so each act has a partition of its own."""

    def __init__(self, service: SmallService, others: Others) -> None:
        self.service = service
        self.others = others
        self.person = Person(service, NAME)
        self.devices: list[HerDevice] = []
        self.partitions = iter(range(PARTITIONS))
        self.phase: Phase = (0, 0)

    async def sessions(self) -> str:
        """She keeps these connections for the other acts."""
        codes = Codes()
        start = time.monotonic()
        while time.monotonic() < start + PHASE_S or not codes[QUOTA_EXCEEDED]:
            check(time.monotonic() < start + PATIENCE_S, f"she has only got {shown(codes)}")
            device = HerDevice(self.service.login(NAME, codes.total() % PARTITIONS))
            code = (await device.log_in(PERSISTENT_S)).code
            codes[code] += 1
            if code == 0:
                self.devices.append(device)
            else:
                device.transport.close()
        self.phase = (start, time.monotonic())
        check(SETTINGS["cluster"]["user_sessions_max"] <= codes[0] < SESSIONS * PARTITIONS / 2, f"she has got {shown(codes)}")
        return shown(codes)

    async def client_id(self) -> None:
        """She tries an id that is in use, and one that its owner has not used yet."""
        for login in (self.others.ben, self.service.login("ann")):
            token = self.person.ask("POST", "/api/token", client=login.client)["token"]
            connack = await HerDevice(dataclasses.replace(login, user=NAME, token=token)).log_in(PERSISTENT_S)
            check(connack.code in (0x85, 0x86, 0x87), f"she gets CONNACK {connack.code:#x} as {login.client}")

    async def history(self) -> str:
        """Her bytes are in properties. Refused messages count against her rate too."""
        topic = self.own_chat()
        codes = await self.flood(lambda it: it.attempt(topic, "x", properties=padding()), refused_or(3 * HISTORY_BYTES // LARGE), in_flight=2)
        start, end = self.phase
        allowed = len(self.devices) * (BYTES_PER_SECOND * (end - start + 1) + 2 * LARGE)
        check(codes.total() * LARGE <= allowed, f"she has sent {codes.total() * LARGE} bytes, and her rate allows {allowed:.0f}")
        [rule] = json.loads(self.service.ctl("history", "list", "--json"))["rules"]
        check(codes[QUOTA_EXCEEDED] and abs(codes[0] * LARGE - rule["user_bytes_per_day"]) < 2 * LARGE, f"she has got {shown(codes)} under {rule}")
        return shown(codes)

    async def keys(self) -> str:
        topic = self.own_chat()
        codes = await self.flood(lambda it: it.attempt(topic, "x", properties=new_key()), refused_or(2 * KEYS))
        check(codes[QUOTA_EXCEEDED] and 0.9 * KEYS < codes[0] <= KEYS, f"she has got {shown(codes)}")
        return shown(codes)

    async def queue(self) -> str:
        """One of her devices stays connected, and acknowledges nothing from now on."""
        topic = self.own_chat()
        lost = self.service.cluster.metric("magpie_messages_lost_total")
        self.devices[0].acknowledges = False
        codes = await self.flood(lambda it: it.attempt(topic, "x", properties=padding()), refused_or(4 * QUEUED_BYTES // LARGE), in_flight=2)
        check(await eventually(lambda: self.service.cluster.metric("magpie_messages_lost_total") > lost), f"no queued message was dropped after {shown(codes)}")
        return shown(codes)

    async def retained(self) -> str:
        partition = next(self.partitions)
        codes = await self.flood(lambda it: it.attempt(name_in(partition, f"status/{NAME}/"), "x" * 1000, retain=True), refused_or(1000))
        check(codes[0] and codes[QUOTA_EXCEEDED], f"she has got {shown(codes)}")
        return shown(codes)

    async def mutes(self) -> str:
        """She is no member of this chat, so nothing of it belongs in the log."""
        topic = "chat/" + "x" * LARGE
        mute = json.dumps({"muted_until_ms": int(time.time() + 3600) * 1000})
        before = self.service.cluster.metric("magpie_log_written_bytes_total")
        codes = await self.flood(lambda it: it.attempt(f"$chats/{topic}", mute), refused_or(100), in_flight=2)
        written = (self.service.cluster.metric("magpie_log_written_bytes_total") - before) / len(self.service.cluster.nodes)
        answers = {notice.get("code") for device in self.devices for notice in device.notices(topic)}
        check(answers == {"not_authorized"}, f"her mutes have got {answers}")
        # The messages of the others are in the log too.
        remark = f"{codes.total() * LARGE} bytes of mutes, and {written:.0f} in each log"
        check(0 < written < codes.total() * LARGE / 2, remark)
        return remark

    async def sink(self) -> str:
        topic = self.own_chat()
        codes = await self.flood(lambda it: it.attempt(topic, REJECTED), refused_or(300))
        while (sink := self.service.sink("archive"))["dead_letters"] < codes[0]:
            has_advanced = await eventually(lambda: self.service.sink("archive")["dead_letters"] > sink["dead_letters"])
            check(has_advanced, f"after {shown(codes)}, the sink has stalled: {sink}")
        check(codes[0] >= 300 and sink["state"] == "running", f"after {shown(codes)}, the sink is {sink}")
        return f"{sink['dead_letters']} dead letters"

    async def typing(self) -> str:
        """Ten other members type once each, and a watcher must see them all."""
        names = [f"typist{number}" for number in range(10)]
        topic = self.service.chat(next(self.partitions), [NAME, "watcher", *names])
        watcher, *typists = [await connected(self.service.login(name)) for name in ("watcher", *names)]
        await watcher.publish(f"$chats/{topic}", b'{"watch": true}')
        check(await eventually(lambda: watcher.notices(topic)), "the watch has no answer")

        def seen() -> Counter[str]:
            return Counter(it["user"] for it in watcher.notices(topic) if it.get("event") == "typing")

        async def type_once_each() -> None:
            for typist in typists:
                await asyncio.sleep(PHASE_S / (len(typists) + 2))
                await typist.publish(f"$chats/{topic}", b'{"typing": true}')

        typing = asyncio.create_task(type_once_each())
        codes = await self.flood(lambda it: it.attempt(f"$chats/{topic}", '{"typing": true}'), lambda _: typing.done())
        await typing
        check(await eventually(lambda: seen().keys() == {NAME, *names}), f"the watcher has seen only {seen()}")
        check(seen()[NAME] < codes.total() / 2, f"she has reached no limit: {seen()}")
        return f"{seen()[NAME]} of her {codes.total()} notices were sent"

    async def unstored(self) -> str:
        """A member of her chat must get her last message, and nothing of her flood."""
        topic = self.service.chat(next(self.partitions), [NAME, "victim"])
        victim = await connected(self.service.login("victim"))

        def send(device: Device) -> Awaitable[Packet]:
            device.transport.write(packets.publish(topic, bytes(LARGE)))
            return device.attempt(topic, "retained", retain=True)

        codes = await self.flood(send, lambda it: it.total() > 0, in_flight=1)
        check(codes.keys() == {NOT_AUTHORIZED}, f"she has got {shown(codes)}")
        await self.devices[0].attempt(topic, "last")
        check(await eventually(victim.messages), "her last message is not delivered")
        check(victim.messages() == {(topic, "last")}, f"the victim has got {len(victim.deliveries)} messages")
        return shown(codes)

    async def expiry(self) -> str:
        topic = self.own_chat()
        lifetimes = itertools.cycle(range(1, 17))
        codes = await self.flood(lambda it: it.attempt(topic, "x", properties=packets.message_expiry(next(lifetimes))), lambda it: it.total() > 16, in_flight=2)
        check(codes.keys() == {NOT_AUTHORIZED}, f"she has got {shown(codes)}")
        allowed = await self.devices[0].attempt(topic, "x", properties=packets.message_expiry(EXPIRY_S))
        check(allowed.code == 0, f"the allowed interval gets {allowed.code:#x}")
        return shown(codes)

    def is_named(self, limit: str, setting: str | None) -> None:
        """On every node, she is first in `ctl top`, and in the alarm about the setting."""
        for node in self.service.cluster.nodes:
            [top] = [it for it in node.ctl_json("top")["limits"] if it["name"] == limit]
            check([it["user"] for it in top["users"][:1]] == [NAME] and not top["missing_partitions"], f"{node.name} has {top}")
            if setting:
                alarms = node.ctl("alarms").stdout.splitlines()
                check(any(setting in it and f'Heaviest users: "{NAME}"' in it for it in alarms), f"{node.name} has the alarms {alarms}")

    def own_chat(self) -> str:
        return self.service.chat(next(self.partitions), [NAME])

    async def flood(self, send: Callable[[Device], Awaitable[Packet]], is_enough: Callable[[Codes], bool], in_flight: int = IN_FLIGHT) -> Codes:
        """Sends on all her connections for a phase, or longer until it is enough. Counts the reason codes."""
        codes = Codes()
        start = time.monotonic()

        async def repeat(device: Device) -> None:
            while time.monotonic() < start + (PHASE_S if is_enough(codes) else PATIENCE_S):
                puback = await send(device)
                codes[puback.code] += 1

        await asyncio.gather(*map(repeat, self.devices * in_flight))
        self.phase = (start, time.monotonic())
        return codes


def refused_or(accepted: int) -> Callable[[Codes], bool]:
    return lambda codes: codes[QUOTA_EXCEEDED] > 0 or codes[0] >= accepted


def padding() -> bytes:
    return bytes(packets.user_property("padding", secrets.token_urlsafe(LARGE)[:LARGE]))


def shown(codes: Codes) -> str:
    return ", ".join(f"{count} times {code:#x}" for code, count in sorted(codes.items()))
