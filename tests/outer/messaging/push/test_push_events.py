"""`$events/push/N`."""

import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from kit.mqtt.background import Recorder
from messaging.push.site import WITHIN_S
from messaging.users import ALLOW_ALL, BACKEND, add_user
from report import wait_until

INTERVAL_S = 2
SETTINGS = {
    "cluster.push_filters": "#",
    "cluster.push_interval": f"{INTERVAL_S}s",
    "cluster.push_payload_bytes": "8B",
    # The log is trimmed before a round reads it, and the smallest outbox splits a large round into many commands.
    "cluster.log_retain": "1s",
    "cluster.outbox_bytes_max": "64KiB",
}


def of_topic(site, topic):
    return [event for event in site.events("push") if event["topic"] == topic]


def wait_for_id(site, topic, message_id):
    wait_until(f"an event for {topic}", WITHIN_S, lambda: any(event["id"] == message_id for event in of_topic(site, topic)))


def test_a_push_event_describes_the_newest_message_and_names_the_clients_that_lack_it(site):
    removed = add_user(site.node, "removed")
    site.device("offline", "chat/1").close()
    site.device("denied", "chat/1", user=removed).close()
    site.subscribed("banned", "chat/1").disconnect()
    site.subscribed("elsewhere", "chat/2").disconnect()
    unresponsive = site.subscribed("unresponsive", "chat/+", site.nodes[1])
    reading = site.device("reading", "chat/1", site.nodes[2])
    site.api.call("POST", "/acl", {"effect": "deny", "action": "all", "who": "user:removed", "pattern": "chat/1"}, 201)
    site.api.call("PUT", "/bans/client:banned", {})
    # This session would be named if events caused events.
    site.device("idle backend", "$events/#", user=BACKEND).close()
    site.publish("chat/1", "first", sender="ben")
    newest = site.publish("chat/1", "안녕하세요", sender="ann")
    wait_for_id(site, "chat/1", newest)
    event = of_topic(site, "chat/1")[-1]
    expected = {"sender": "ann", "payload": "안녕", "truncated": True, "payload_bytes": 15, "clients": {"offline": "people", "unresponsive": None}}
    assert expected.items() <= event.items(), event
    assert sum(event["count"] for event in of_topic(site, "chat/1")) == 2, of_topic(site, "chat/1")
    # A failed wake-up does not suppress the next one, and a client that has caught up gets none.
    woken = site.device("offline", "chat/1")
    newest = site.publish("chat/1", "third")
    wait_for_id(site, "chat/1", newest)
    event = of_topic(site, "chat/1")[-1]
    assert {"sender": None, "count": 1, "payload": "third", "truncated": False, "clients": {"unresponsive": None}}.items() <= event.items(), event
    assert {event["topic"] for event in site.events("push")} == {"chat/1"}, site.events("push")
    assert site.cluster.metric("magpie_push_events_total") == len(site.events("push"))
    unresponsive.disconnect()
    reading.close()
    woken.close()


def test_a_push_event_names_the_members_of_a_group(site):
    """No ACL rule allows the group, so only the membership lets a user read it."""
    for name in ("member", "former", "silenced"):
        Recorder(name, site.node, is_persistent=True, user=add_user(site.node, name)).close()
        site.api.call("PUT", f"/users/{name}/memberships/team%2F1", {})
    everything = next(rule for rule in site.api.get("/acl")["rules"] if rule["pattern"] == "#")
    site.api.call("DELETE", f"/acl/{everything['id']}")
    try:
        site.api.call("DELETE", "/users/former/memberships/team%2F1")
        site.api.call("POST", "/acl", {"effect": "deny", "action": "subscribe", "who": "user:silenced", "pattern": "team/#"}, 201)
        wait_for_id(site, "team/1", site.publish("team/1", "hello"))
        assert [event["clients"] for event in of_topic(site, "team/1")] == [{"member": "member"}], of_topic(site, "team/1")
    finally:
        site.api.call("POST", "/acl", ALLOW_ALL, 201)


def test_each_message_is_in_exactly_one_push_event_while_leaders_are_killed(site, random):
    """The topics and the sessions cover all partitions, so each victim leads some of both."""
    topics, phones = [f"room/{number}" for number in range(16)], [f"phone{number}" for number in range(16)]
    for phone in phones:
        site.subscribed(phone, "room/+").disconnect()
    reading = site.device("reader", "room/+")
    started, ids = time.monotonic(), {topic: [] for topic in topics}

    def publish_to_all():
        for topic, message_id in zip(topics, site.publish_to_all(topics, str(len(ids[topics[0]]))), strict=True):
            ids[topic].append(message_id)

    for victim in site.nodes[1:]:
        for _ in range(12):
            publish_to_all()
            time.sleep(random.uniform(0.2, 1))
        # The second time, these are the last messages, and their events are left to new leaders.
        publish_to_all()
        victim.kill()
        for topic in topics:
            wait_for_id(site, topic, ids[topic][-1])
        site.restart(victim)
    rounds_max = (time.monotonic() - started) / INTERVAL_S + 1
    for topic in topics:
        events = of_topic(site, topic)
        assert all(sorted(event["clients"]) == sorted(phones) for event in events), f"{topic}: {events}"
        # Each event continues exactly where the previous one ended.
        upto = 0
        for event in events:
            upto += event["count"]
            assert ids[topic][upto - 1:upto] == [event["id"]], f"{topic}: {events}"
        assert len(events) <= rounds_max, f"{len(events)} events for {topic}"
    reading.close()
    print(f"{sum(map(len, ids.values()))} messages in {sum(len(of_topic(site, topic)) for topic in topics)} events")


@pytest.mark.long
def test_a_large_group_is_named_once_in_bounded_push_events(site):
    """The leader dies in the middle of a round."""
    members = [f"{number:04}".ljust(1000, "x") for number in range(200)]
    topics = [f"crowd/{number}" for number in range(6)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda member: site.subscribed(member, "crowd/+").disconnect(), members))

    def named():
        return Counter((event["topic"], client) for event in site.events("push") if event["topic"] in topics for client in event["clients"])

    site.publish_to_all(topics, "hello")
    wait_until("the first events", WITHIN_S, lambda: len(named()) > len(members))
    site.nodes[1].kill()
    before = len(named())
    wait_until("every member is named", WITHIN_S, lambda: len(named()) == len(members) * len(topics), every=0.5)
    site.restart(site.nodes[1])
    wait_for_id(site, topics[0], site.publish(topics[0], "again"))
    assert all(times == 1 for (topic, _), times in named().items() if topic != topics[0]), "a member is named twice"
    largest = max(len(message.payload) for message in list(site.watcher.got))
    assert largest < 34 << 10, f"an event has {largest} bytes"
    print(f"killed after {before} of {len(members) * len(topics)} notifications")
