#!/usr/bin/env python3
"""What events cost, on three nodes of this machine. Not part of any check: run it when nothing else runs.

    tests/outer/events_cost.py --magpie target/release/magpie storm [--clients 5000] [--times 5] [--before OLDER_BINARY]
    tests/outer/events_cost.py --magpie target/release/magpie group [--members 100000] [--awake 10000]

`storm`: clients connect as fast as they are let in, with events on and off in turn. `group`: most members of a group sleep. One message has each of them
announced, the next ones nobody, until some have been there again.
"""

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import time
import urllib.request

from kit.mqtt.asynchronous import AsyncClient
from nodes import Cluster
from report import Suite, check, say

ON = {"MAGPIE_CLUSTER__EVENTS": "true"}
TOPIC = "chat/g/1"
# Connections in the making at a time.
WINDOW = 200


def started(magpie, environment):
    cluster = Cluster(magpie)
    for node in cluster.nodes:
        node.environment = environment
    return cluster


def storm(arguments):
    variants = {"events on": (arguments.magpie, ON), "events off": (arguments.magpie, {})}
    if arguments.before:
        variants["before"] = (arguments.before, {})
    took = {name: [] for name in variants}
    for _ in range(arguments.times):
        for name, (magpie, environment) in variants.items():
            with started(magpie, environment) as cluster:
                hosts = ",".join(f"127.0.0.1:{node.mqtt}" for node in cluster.nodes)
                command = [arguments.magpie, "bench", "connect", "--clients", str(arguments.clients), "--hold", "1s", "--hosts", hosts, "--json"]
                done = json.loads(subprocess.run(command, check=True, capture_output=True, text=True, timeout=300).stdout)
                check(done["connected"] == arguments.clients and not done["lost"], f"{done}")
                took[name].append(arguments.clients / done["connected_per_s"])
                say(f"       {name}: {took[name][-1]:.2f} s, load {os.getloadavg()[0]:.1f}")
    medians = {name: statistics.median(times) for name, times in took.items()}
    ratios = [f"{name} {median:.2f} s, {median / medians['events off']:.2f} times events off" for name, median in medians.items()]
    return f"{arguments.clients} clients, medians of {arguments.times}: {'; '.join(ratios)}"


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


def call(node, path, body):
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {node.token}"}
    request = urllib.request.Request(f"http://127.0.0.1:{node.http}/api/v1/{path}", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=30) as answer:
        return answer.read()


def group(arguments):
    with started(arguments.magpie, ON) as cluster:
        rules = [{"effect": "allow", "action": "all", "who": "everybody", "pattern": pattern} for pattern in ("#", "$events/#")]
        call(cluster.nodes[0], "acl", rules)
        return asyncio.run(measure(arguments, cluster.nodes))


async def measure(arguments, nodes):
    ports = [node.mqtt for node in nodes]
    watcher = await Watcher().connect(ports[0])
    await watcher.subscribe("$events/waiting/+", qos=0)
    began = time.monotonic()
    there = await join(ports, range(arguments.awake), True)
    sleepers = range(arguments.awake, arguments.members)
    await join(ports, sleepers, False)
    say(f"       {len(there)} members are there and {len(sleepers)} sleep, after {time.monotonic() - began:.0f} s")
    await watcher.take(10)

    async def say_something():
        await asyncio.to_thread(call, nodes[1], "publish", {"topic": TOPIC, "payload": "hello"})

    began = time.monotonic()
    await say_something()
    clients, size = await watcher.take(15, patience_s=120)
    say(f"       {len(clients)} clients after {time.monotonic() - began:.0f} s")
    check(len(set(clients)) == len(sleepers), f"{len(set(clients))} of {len(sleepers)} sleepers were announced")
    check(size <= 40 * len(sleepers), f"{size} bytes for {len(sleepers)} sleepers")
    first = f"one message: {size / len(sleepers):.1f} B for each of {len(sleepers)} sleepers, {len(clients) - len(set(clients))} named twice"
    for _ in range(10):
        await say_something()
        await asyncio.sleep(1)
    clients, size = await watcher.take(15)
    check(not clients, f"ten more messages announced {len(clients)} clients again")
    back = range(arguments.awake, arguments.awake + 1000)
    await join(ports, back, False)
    # Whoever leaves before it has read anything is waited for again, at the next message at the latest.
    await say_something()
    clients, size = await watcher.take(15)
    check(len(set(clients)) == len(back), f"{len(set(clients))} clients were announced after {len(back)} had been there")
    return f"{first}; ten more: none; after {len(back)} had been there: {len(set(clients))}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary")
    kinds = parser.add_subparsers(dest="what", required=True)
    one = kinds.add_parser("storm")
    one.add_argument("--clients", type=int, default=5000)
    one.add_argument("--times", type=int, default=5)
    one.add_argument("--before", help="a binary without events, to compare with")
    one.set_defaults(run=storm)
    one = kinds.add_parser("group")
    one.add_argument("--members", type=int, default=100_000)
    one.add_argument("--awake", type=int, default=10_000)
    one.set_defaults(run=group)
    arguments = parser.parse_args()
    suite = Suite(f"what events cost: {arguments.what}")
    suite.step(arguments.what, arguments.run, arguments)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
