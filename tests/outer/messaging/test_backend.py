"""What a messenger's backend builds on: message ids, HTTP publishing with idempotency keys, verified senders, presence and wake-up events."""

import dataclasses
import json
import time
from collections import Counter

import pytest

from clients import Paho, properties
from kit.cluster import Cluster
from kit.mqtt.background import Recorder, user_properties
from messaging.users import BACKEND, PEOPLE, add_backend_and_people
from report import wait_until

pytestmark = pytest.mark.release

PHONES = 60
# An event arrives within this time, also on a busy machine.
TOLD_WITHIN_S = 20


@pytest.fixture(scope="module")
def cluster(magpie):
    with Cluster(magpie, settings={"cluster.events": True}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def users(cluster):
    add_backend_and_people(cluster.nodes[0])


def test_message_ids_are_the_same_for_all(cluster):
    """The same id for each receiver, on each node, and for the publisher; also of what waited and what is retained."""
    first, second, third = cluster.nodes
    sleeper = Recorder("sleeper", third, is_persistent=True)
    sleeper.subscribe(["ids/#"])
    sleeper.close()
    awake = Recorder("awake", second)
    awake.subscribe(["ids/#"])
    writer = Recorder("writer", first)
    told = [writer.publish("ids/1", str(number)) for number in range(20)]
    assert None not in told and told == sorted(told) and len(set(told)) == 20, f"ids do not rise: {told}"
    sleeper = Recorder("sleeper", first, is_persistent=True)
    for client in (awake, sleeper):
        wait_until(f"{client.name} has all", 30, lambda client=client: len(client.got) >= 20)
        got = [user_properties(message.properties) for message in client.got]
        assert [one["magpie-id"] for one in got] == told, f"{client.name} got other ids"
        assert all(abs(int(one["magpie-time"]) / 1000 - time.time()) < 120 for one in got), "times are not of now"
    for client in (sleeper, awake, writer):
        client.close()


def test_messages_that_are_retried_over_http_while_a_node_is_killed_arrive_once(cluster, random):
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
            assert time.monotonic() < deadline, f"batch {batch} is not taken: {len(open_keys)} left"
            tries[batch] += 1
            response = dataclasses.replace(random.choice(cluster.nodes).api, seconds=20).attempt("POST", "/publish", {"messages": messages})
            answer = response.json if response.status else {}
            for one, result in zip(messages, answer.get("results", []), strict=False):
                if result.get("id"):
                    assert told.setdefault(one["key"], result["id"]) == result["id"], f"{one['key']} has two ids"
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
    assert not double, f"double: {double[:5]}"
    assert {message.payload.decode(): user_properties(message.properties)["magpie-id"] for message in reader.got} == told, "ids differ"
    cluster.nodes[0].api.call("POST", "/publish", {"topic": "orders/0", "payload": "other", "key": "0-0"}, 409)
    cluster.wait_ready()
    reader.close()
    print(f"600 messages in {sum(tries.values())} requests, each once")


def test_deliveries_name_their_verified_sender(cluster, users):
    """A subscriber on another node gets the publisher's user name at every QoS, and the sender that a backend names."""
    first, second, third = cluster.nodes
    reader = Recorder("sender-reader", second, user=BACKEND)
    reader.subscribe(["said/#"])
    writer = Recorder("sender-writer", first, user=PEOPLE)
    claim = properties("PUBLISH", UserProperty=("magpie-sender", "ceo"))
    expected = {}
    for qos in (0, 1, 2):
        writer.client.publish(f"said/mqtt/{qos}", "x", qos, properties=claim)
        third.api.call("POST", "/publish", {"topic": f"said/http/{qos}", "qos": qos, "sender": "zoë"})
        expected |= {f"said/mqtt/{qos}": ["people"], f"said/http/{qos}": ["zoë"]}
    third.api.call("POST", "/publish", {"topic": "said/claim", "user_properties": {"magpie-sender": "ceo"}})
    expected["said/claim"] = []
    wait_until("all arrive", 30, lambda: len(reader.got) >= len(expected))
    got = {one.topic: [value for name, value in getattr(one.properties, "UserProperty", []) if name == "magpie-sender"] for one in reader.got}
    assert got == expected
    told = [third.api.call("POST", "/publish", {"topic": "keyed", "payload": "hi", "key": "1", "sender": name})["id"] for name in ("ann", "ben", "ann")]
    assert told[0] == told[2] != told[1], f"each sender has its own idempotency keys: {told}"
    assert third.api.call("POST", "/publish", {"topic": "said/empty", "sender": ""}, 400)["field"] == "sender"
    for client in (reader, writer):
        client.close()


def test_events_name_the_clients_that_connect_disconnect_and_must_be_woken(cluster, users):
    """Who comes and goes is told, also by the death of a node; and each sleeping phone is announced before it wakes, once."""
    watcher = Recorder("watcher", cluster.nodes[0], is_persistent=True, user=BACKEND)
    watcher.subscribe(["$events/#"])
    phones = {}
    for number in range(PHONES):
        phone = Recorder(f"phone{number}", cluster.nodes[number % 3], is_persistent=True, user=PEOPLE)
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
    assert presence()["phone0"]["user"] == "people", "the user is not named"
    asleep = [name for number, name in enumerate(phones) if number % 2]
    for name in asleep:
        phones[name].close()
    gone = all_are("disconnected", asleep)
    assert not set(waiting()) & set(phones), f"announced without a message: {waiting()}"
    writer = Recorder("writer", cluster.nodes[1], user=PEOPLE)
    for _ in range(5):
        writer.publish("group/1", "hello")
    started = time.monotonic()
    wait_until("the sleeping are announced", TOLD_WITHIN_S, lambda: set(waiting()) >= set(asleep))
    announced = time.monotonic() - started
    time.sleep(8)
    assert set(waiting()) == set(asleep), f"announced are also {set(waiting()) - set(asleep)}"
    assert max(waiting().values()) <= 2, f"announced too often: {waiting().most_common(3)}"
    told = sum(len(message.payload) for message in watcher.got if message.topic.startswith("$events/waiting/"))
    assert told <= 40 * len(asleep), f"{told} bytes for {len(asleep)} sleepers"
    victim = cluster.nodes[2]
    lost = [name for number, name in enumerate(phones) if number % 3 == 2 and name not in asleep]
    for name in lost:
        # It does not come back by itself.
        phones[name].client.loop_stop()
    victim.kill()
    dead = all_are("disconnected", lost)
    assert presence()[lost[0]]["reason"] == "node lost", presence()[lost[0]]
    victim.start()
    cluster.wait_ready()
    for client in (writer, watcher, *(phone for name, phone in phones.items() if name not in lost)):
        client.close()
    print(f"reported after {connected:.1f} s, {gone:.1f} s, for a dead node's clients {dead:.1f} s")
    print(f"announced after {announced:.1f} s, {told / len(asleep):.0f} B each")


def test_events_need_an_acl_rule(cluster, users):
    """Nobody reads events, or writes them, without a rule."""
    curious = Paho(cluster.nodes[0].mqtt, 5, "curious", user=PEOPLE)
    codes = [*curious.subscribe(("$events/#", 1)), curious.publish("$events/presence/0", "{}", 1)]
    curious.close()
    assert codes == [0x87, 0x87]
