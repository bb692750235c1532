"""Measures what events cost three nodes."""

import asyncio
import json
import os
import statistics
import time

import pytest

from benchmarks.rig import bench_command
from kit import programs
from kit.cluster import Cluster
from kit.mqtt.asynchronous import AsyncClient

pytestmark = pytest.mark.timeout(0)

ON = {"cluster.events": True}
TOPIC = "chat/g/1"
# Connections in the making at a time.
WINDOW = 200


def test_connect_storm(magpie, baseline, parameter):
    """Clients connect as fast as they are accepted, with events on and off in turn. `--baseline` also runs with events off."""
    clients = parameter("clients", 5000)
    rounds = parameter("rounds", 5)
    variants = {"events on": (magpie, ON), "events off": (magpie, {})}
    if baseline:
        variants["baseline"] = (baseline, {})
    took = {name: [] for name in variants}
    for _ in range(rounds):
        for name, (binary, settings) in variants.items():
            with Cluster(binary, settings=settings) as cluster:
                done = json.loads(programs.output(bench_command(magpie, cluster, f"connect --clients {clients} --hold 1s"), 300))
                assert done["connected"] == clients and not done["lost"], done
                took[name].append(clients / done["connected_per_s"])
                print(f"  {name}: {took[name][-1]:.2f} s, load {os.getloadavg()[0]:.1f}")
    medians = {name: statistics.median(times) for name, times in took.items()}
    ratios = [f"{name} {median:.2f} s, {median / medians['events off']:.2f} times events off" for name, median in medians.items()]
    print(f"{clients} clients, medians of {rounds}: {'; '.join(ratios)}")


async def join(ports, numbers, stays):
    """So many members at a time; answers those that stay."""
    turns = asyncio.Semaphore(WINDOW)
    there = []

    async def one(number):
        async with turns:
            # The id has the greatest length that every server must allow.
            member = AsyncClient(f"member-{number:016}")
            # A visitor acknowledges none of its queued messages.
            member.is_leaving = not stays
            await member.connect(ports[number % len(ports)], 3600, clean=False)
            await member.subscribe(TOPIC)
            if stays:
                there.append(member)
            else:
                await member.close()

    await asyncio.gather(*map(one, numbers))
    return there


class Watcher(AsyncClient):
    """Reads whom to wake."""

    def __init__(self):
        super().__init__("watcher", lambda payload: self.payloads.append(payload))
        self.payloads = []

    async def take(self, quiet_s, patience_s=0):
        """What comes until nothing more comes for so long: the clients, and the bytes. The first may take longer."""
        count, since = len(self.payloads), time.monotonic()
        while time.monotonic() - since < (quiet_s if count else max(quiet_s, patience_s)):
            await asyncio.sleep(0.2)
            if len(self.payloads) != count:
                count, since = len(self.payloads), time.monotonic()
        taken, self.payloads = self.payloads, []
        return [client for payload in taken for client in json.loads(payload)["clients"]], sum(map(len, taken))


def test_group_of_offline_members(magpie, parameter):
    """The first message announces each offline member. Later ones announce only the members that have connected since."""
    members = parameter("members", 100_000)
    online = parameter("online", 10_000)
    with Cluster(magpie, settings=ON) as cluster:
        rules = [{"effect": "allow", "action": "all", "who": "everybody", "pattern": pattern} for pattern in ("#", "$events/#")]
        cluster.nodes[0].api.call("POST", "/acl", rules, status=201)
        asyncio.run(measure(cluster.nodes, members, online))


async def measure(nodes, members, online):
    ports = [node.mqtt for node in nodes]
    watcher = await Watcher().connect(ports[0])
    await watcher.subscribe("$events/waiting/+", qos=0)
    began = time.monotonic()
    there = await join(ports, range(online), True)
    offline = range(online, members)
    await join(ports, offline, False)
    print(f"  {len(there)} members are online and {len(offline)} offline, after {time.monotonic() - began:.0f} s")
    await watcher.take(10)

    async def say_something():
        await asyncio.to_thread(nodes[1].api.call, "POST", "/publish", {"topic": TOPIC, "payload": "hello"})

    began = time.monotonic()
    await say_something()
    clients, size = await watcher.take(15, patience_s=120)
    print(f"  {len(clients)} clients after {time.monotonic() - began:.0f} s")
    assert len(set(clients)) == len(offline), f"{len(set(clients))} of {len(offline)} offline members were announced"
    assert size <= 40 * len(offline), f"{size} bytes for {len(offline)} offline members"
    first = f"one message: {size / len(offline):.1f} B for each of {len(offline)} offline members, {len(clients) - len(set(clients))} named twice"
    for _ in range(10):
        await say_something()
        await asyncio.sleep(1)
    clients, size = await watcher.take(15)
    assert not clients, f"ten more messages announced {len(clients)} clients again"
    back = range(online, online + 1000)
    await join(ports, back, False)
    # Whoever leaves before it has read anything is waited for again, at the next message at the latest.
    await say_something()
    clients, size = await watcher.take(15)
    assert len(set(clients)) == len(back), f"{len(set(clients))} clients were announced after {len(back)} had connected"
    print(f"{first}; ten more: none; after {len(back)} had connected: {len(set(clients))}")
