"""`$events/waiting/N`, `$events/presence/N` and last seen."""

import time

import pytest

from messaging.push.site import WITHIN_S
from messaging.users import add_user
from report import wait_until

SETTINGS = {"cluster.events": True}


def times_named(site, client):
    return sum(client in event["clients"] for event in site.events("waiting"))


def presence(site, client):
    return [event["event"] for message in site.events("presence") for event in message["events"] if event["client"] == client]


def wait_for_presence(site, client, event):
    wait_until(f"{client} is {event}", WITHIN_S, lambda: presence(site, client)[-1:] == [event])


@pytest.mark.long
def test_a_client_is_named_again_after_a_failed_wake_up(site):
    """The cluster sees no difference between a lost notification, a refused login and a node that died before the attach."""
    site.device("asleep", "inbox/1").close()
    site.publish("inbox/1", "first")
    wait_until("the first wake-up", WITHIN_S, lambda: times_named(site, "asleep") == 1)
    site.publish("inbox/1", "second")
    wait_until("the second wake-up", 2 * WITHIN_S, lambda: times_named(site, "asleep") == 2)


def test_deleted_sessions_have_ended(site):
    leaver = add_user(site.node, "leaver")
    site.device("forgotten", "inbox/2").close()
    site.device("erased", "inbox/2", user=leaver).close()
    connected = site.subscribed("evicted", "inbox/2", site.nodes[1])
    for client in ("forgotten", "erased"):
        wait_for_presence(site, client, "disconnected")
    wait_for_presence(site, "evicted", "connected")
    before = {client: len(presence(site, client)) for client in ("forgotten", "erased", "evicted")}
    site.api.call("DELETE", "/sessions/forgotten", status=204)
    site.api.call("DELETE", "/users/leaver/data")
    site.api.call("DELETE", "/sessions/evicted", status=204)
    for client, count in before.items():
        wait_for_presence(site, client, "ended")
        assert set(presence(site, client)[count:]) == {"ended"}, f"{client}: {presence(site, client)}"
    connected.close()


def now_ms():
    return int(time.time() * 1000)


def stranded(site, client, topic, node):
    """A device that has caught up on `node`, and does not reconnect."""
    device = site.device(client, topic, node)
    site.publish(topic, "before")
    wait_until("the node reports its progress", WITHIN_S, lambda: device.got and site.api.get(f"/sessions/{client}")["waiting_messages"] == 0)
    device.client.loop_stop()
    return device


@pytest.mark.long
def test_a_message_for_a_client_of_a_dead_node_names_it(site):
    """The message arrives while the dead node still counts as up."""
    victim = site.nodes[2]
    device = stranded(site, "stranded", "inbox/3", victim)
    victim.kill()
    try:
        site.publish("inbox/3", "after")
        wait_until("the wake-up", WITHIN_S, lambda: times_named(site, "stranded"))
    finally:
        site.restart(victim)
        device.close()


def test_last_seen_survives_killed_nodes(site):
    victim = site.nodes[1]
    site.device("visitor", "inbox/4").close()
    wait_for_presence(site, "visitor", "disconnected")
    second_visit = now_ms()
    visitor = site.device("visitor", "inbox/4", victim)
    # Without this, the next wait could end with the first visit's event, before the node has read the DISCONNECT.
    wait_for_presence(site, "visitor", "connected")
    visitor.close()
    wait_for_presence(site, "visitor", "disconnected")
    left = now_ms()
    device = stranded(site, "crashed", "inbox/5", victim)
    connected = now_ms()

    def seen():
        return {it["client"]: it["last_seen_ms"] for it in site.api.get("/users/people/devices")["devices"]}

    wait_until("a later report", WITHIN_S, lambda: site.api.get("/sessions/crashed").get("last_seen_ms", connected) >= connected)
    victim.kill()
    killed = now_ms()
    site.restart(victim)
    wait_for_presence(site, "crashed", "disconnected")
    device.close()
    before = seen()
    assert second_visit <= before["visitor"] <= left, f"{before} is not the second visit, {second_visit} to {left}"
    assert connected <= before["crashed"] <= killed, f"{before} is not between {connected} and {killed}"
    site.cluster.crash()
    assert seen() == before, f"{seen()} after a restart of all nodes"
    listed = {it["client"]: it["last_seen_ms"] for it in site.api.get("/sessions")["sessions"]}
    assert before.items() <= listed.items(), listed
    timestamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(before["visitor"] // 1000))
    for command in (["sessions", "list"], ["sessions", "show", "visitor"], ["user", "devices", "people"]):
        assert timestamp in site.node.ctl(*command).stdout, command
