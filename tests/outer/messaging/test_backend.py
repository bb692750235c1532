#!/usr/bin/env python3
"""What a messenger's backend builds on: ids of messages, publishing by HTTP with repeats, who is there, and whom to wake."""

import argparse
import json
import sys
import time
import urllib.error
import urllib.request
from collections import Counter

from clients import Paho, properties
from kit.mqtt.background import Recorder, user_properties
from nodes import Cluster
from report import Suite, check, wait_until

PHONES = 60
# An event is told within this, and on a busy machine within some seconds more.
TOLD_WITHIN_S = 20


def post(node, body, path="/publish"):
    """Status and answer; 0 when the node is gone."""
    request = urllib.request.Request(
        f"http://{node.host}:{node.http}/api/v1{path}",
        json.dumps(body).encode(),
        {"Content-Type": "application/json", "Authorization": f"Bearer {node.token}"},
    )
    try:
        with urllib.request.urlopen(request, timeout=20) as answer:
            return answer.status, json.loads(answer.read())
    except urllib.error.HTTPError as error:
        return error.code, json.loads(error.read() or b"{}")
    except OSError as error:
        return 0, {"error": str(error)}


def ids(cluster):
    """The same id for each receiver, on each node, and for the publisher; also of what waited and what is retained."""
    first, second, third = cluster.nodes
    sleeper = Recorder("sleeper", third, is_persistent=True)
    sleeper.subscribe(["ids/#"])
    sleeper.close()
    awake = Recorder("awake", second)
    awake.subscribe(["ids/#"])
    writer = Recorder("writer", first)
    told = [writer.publish("ids/1", str(number)) for number in range(20)]
    check(None not in told and told == sorted(told) and len(set(told)) == 20, f"ids do not rise: {told}")
    sleeper = Recorder("sleeper", first, is_persistent=True)
    for client in (awake, sleeper):
        wait_until(f"{client.name} has all", 30, lambda client=client: len(client.got) >= 20)
        got = [user_properties(message.properties) for message in client.got]
        check([one["magpie-id"] for one in got] == told, f"{client.name} got other ids")
        check(all(abs(int(one["magpie-time"]) / 1000 - time.time()) < 120 for one in got), "times are not of now")
    for client in (sleeper, awake, writer):
        client.close()
    return "20 messages, three clients"


def repeats(cluster, random):
    """Publishing by HTTP while nodes are killed: whatever is repeated arrives once, under the first id."""
    reader = Recorder("reader", cluster.nodes[0], is_persistent=True)
    reader.subscribe(["orders/#"])
    told, tries = {}, Counter()
    victim = random.choice(cluster.nodes[1:])
    for batch in range(30):
        if batch == 10:
            victim.kill()
        if batch == 20:
            victim.start()
        messages = [{"topic": f"orders/{number % 4}", "payload": f"{batch}-{number}", "key": f"{batch}-{number}"} for number in range(20)]
        open_keys = {one["key"] for one in messages}
        deadline = time.monotonic() + 60
        while open_keys:
            check(time.monotonic() < deadline, f"batch {batch} is not taken: {len(open_keys)} left")
            tries[batch] += 1
            _, answer = post(random.choice(cluster.nodes), {"messages": messages})
            for one, result in zip(messages, answer.get("results", []), strict=False):
                if result.get("id"):
                    check(told.setdefault(one["key"], result["id"]) == result["id"], f"{one['key']} has two ids")
                    open_keys.discard(one["key"])
            if open_keys:
                time.sleep(0.1)
            elif random.random() < 0.5:
                # The answer was lost.
                open_keys = {messages[0]["key"]} if tries[batch] == 1 else set()
    wait_until("all orders arrive", 60, lambda: len({message.payload for message in reader.got}) >= 600)
    time.sleep(1)
    got = Counter(message.payload.decode() for message in reader.got if not message.dup)
    double = [key for key, times in got.items() if times > 1]
    check(not double, f"double: {double[:5]}")
    check({message.payload.decode(): user_properties(message.properties)["magpie-id"] for message in reader.got} == told, "ids differ")
    status, answer = post(cluster.nodes[0], {"topic": "orders/0", "payload": "other", "key": "0-0"})
    check(status == 409, f"another message under a known key: {status} {answer}")
    cluster.wait_ready()
    reader.close()
    return f"600 messages in {sum(tries.values())} requests, each once"


def events(cluster):
    """Who comes and goes is told, also by the death of a node; and each sleeping phone is announced before it wakes, once."""
    watcher = Recorder("watcher", cluster.nodes[0], is_persistent=True, user=("backend", "backend-secret"))
    watcher.subscribe(["$events/#"])
    phones = {}
    for number in range(PHONES):
        phone = Recorder(f"phone{number}", cluster.nodes[number % 3], is_persistent=True, user=("people", "people-secret"))
        phone.subscribe(["group/1", f"inbox/{number}"])
        phones[phone.name] = phone

    def presence():
        latest = {}
        for message in list(watcher.got):
            if message.topic.startswith("$events/presence/"):
                for event in json.loads(message.payload)["events"]:
                    latest[event["client"]] = event
        return latest

    def waiting():
        clients = Counter()
        for message in list(watcher.got):
            if message.topic.startswith("$events/waiting/"):
                clients.update(list(json.loads(message.payload)["clients"]))
        return clients

    def all_are(what, names):
        started = time.monotonic()
        wait_until(f"{what}: {len(names)}", TOLD_WITHIN_S, lambda: all(presence().get(name, {}).get("event") == what for name in names))
        return time.monotonic() - started

    connected = all_are("connected", phones)
    check(presence()["phone0"]["user"] == "people", "the user is not named")
    asleep = [name for number, name in enumerate(phones) if number % 2]
    for name in asleep:
        phones[name].close()
    gone = all_are("disconnected", asleep)
    check(not set(waiting()) & set(phones), f"announced without a message: {waiting()}")
    writer = Recorder("writer", cluster.nodes[1], user=("people", "people-secret"))
    for _ in range(5):
        writer.publish("group/1", "hello")
    started = time.monotonic()
    wait_until("the sleeping are announced", TOLD_WITHIN_S, lambda: set(waiting()) >= set(asleep))
    announced = time.monotonic() - started
    time.sleep(8)
    check(set(waiting()) == set(asleep), f"announced are also {set(waiting()) - set(asleep)}")
    check(max(waiting().values()) <= 2, f"announced too often: {waiting().most_common(3)}")
    told = sum(len(message.payload) for message in watcher.got if message.topic.startswith("$events/waiting/"))
    check(told <= 40 * len(asleep), f"{told} bytes for {len(asleep)} sleepers")
    victim = cluster.nodes[2]
    lost = [name for number, name in enumerate(phones) if number % 3 == 2 and name not in asleep]
    for name in lost:
        # It does not come back by itself.
        phones[name].client.loop_stop()
    victim.kill()
    dead = all_are("disconnected", lost)
    check(presence()[lost[0]]["reason"] == "node lost", presence()[lost[0]])
    victim.start()
    cluster.wait_ready()
    for client in (writer, watcher, *(phone for name, phone in phones.items() if name not in lost)):
        client.close()
    return (
        f"told after {connected:.1f} s, {gone:.1f} s, of a dead node's clients {dead:.1f} s; announced after {announced:.1f} s, {told / len(asleep):.0f} B each"
    )


def refusals(cluster):
    """Nobody reads events, or writes them, without a rule."""
    curious = Paho(cluster.nodes[0].mqtt, 5, "curious", user=("people", "people-secret"))
    codes = [*curious.subscribe(("$events/#", 1)), curious.publish("$events/presence/0", "{}", 1)]
    curious.close()
    check(codes == [0x87, 0x87], f"the reason codes are {codes}")


def prepare(node):
    """Two users; one may read events."""

    def call(method, path, body):
        request = urllib.request.Request(
            f"http://{node.host}:{node.http}/api/v1/{path}",
            json.dumps(body).encode(),
            {"Content-Type": "application/json", "Authorization": f"Bearer {node.token}"},
            method=method,
        )
        urllib.request.urlopen(request, timeout=20).read()

    for name in ("backend", "people"):
        call("POST", f"users/{name}", {"password": f"{name}-secret"})
    everything = {"effect": "allow", "action": "all", "who": "everybody", "pattern": "#"}
    call("POST", "acl", [everything, {"effect": "allow", "action": "subscribe", "who": "user:backend", "pattern": "$events/#"}])


def senders(cluster):
    """A subscriber on another node gets the publisher's user name at every QoS, and the sender that a backend names."""
    first, second, third = cluster.nodes
    reader = Recorder("sender-reader", second, user=("backend", "backend-secret"))
    reader.subscribe(["said/#"])
    writer = Recorder("sender-writer", first, user=("people", "people-secret"))
    claim = properties("PUBLISH", UserProperty=("magpie-sender", "ceo"))
    expected = {}
    for qos in (0, 1, 2):
        writer.client.publish(f"said/mqtt/{qos}", "x", qos, properties=claim)
        check(post(third, {"topic": f"said/http/{qos}", "qos": qos, "sender": "zoë"})[0] == 200, "a sender is refused")
        expected |= {f"said/mqtt/{qos}": ["people"], f"said/http/{qos}": ["zoë"]}
    post(third, {"topic": "said/claim", "user_properties": {"magpie-sender": "ceo"}})
    expected["said/claim"] = []
    wait_until("all arrive", 30, lambda: len(reader.got) >= len(expected))
    got = {one.topic: [value for name, value in getattr(one.properties, "UserProperty", []) if name == "magpie-sender"] for one in reader.got}
    check(got == expected, f"{got}")
    told = [post(third, {"topic": "keyed", "payload": "hi", "key": "1", "sender": name})[1]["id"] for name in ("ann", "ben", "ann")]
    check(told[0] == told[2] != told[1], f"each sender has its own idempotency keys: {told}")
    status, answer = post(third, {"topic": "said/empty", "sender": ""})
    check((status, answer.get("field")) == (400, "sender"), f"{status} {answer}")
    for client in (reader, writer):
        client.close()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    suite = Suite("backend", arguments.seed)
    cluster = Cluster(arguments.magpie)
    for node in cluster.nodes:
        node.environment = {"MAGPIE_CLUSTER__EVENTS": "true"}
    if not suite.step("three nodes start", lambda: cluster.__enter__() and None):
        return suite.end()
    try:
        suite.step("ids of messages are the same for all", ids, cluster)
        suite.step("messages by HTTP, repeated while a node is killed, arrive once", repeats, cluster, suite.random)
        suite.step("users and rules", prepare, cluster.nodes[0])
        suite.step("deliveries name their verified sender", senders, cluster)
        suite.step("who comes, goes and is to be woken", events, cluster)
        suite.step("events are for those whom a rule names", refusals, cluster)
    finally:
        cluster.__exit__(None, None, None)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
