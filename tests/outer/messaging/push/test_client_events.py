"""Cases for `$events/waiting/N`, `$events/presence/N` and last seen."""

import subprocess
import time

from site_under_test import WITHIN_S

from report import check, wait_until

SETTINGS = {"events": "true"}


def times_named(site, client):
    return sum(client in event["clients"] for event in site.events("waiting"))


def presence(site, client):
    return [event["event"] for message in site.events("presence") for event in message["events"] if event["client"] == client]


def wait_for_presence(site, client, event):
    wait_until(f"{client} is {event}", WITHIN_S, lambda: presence(site, client)[-1:] == [event])


def failed_wake_up(site):
    """The cluster sees no difference between a lost notification, a refused login and a node that died before the attach."""
    site.device("asleep", "inbox/1").close()
    site.publish("inbox/1", "first")
    wait_until("the first wake-up", WITHIN_S, lambda: times_named(site, "asleep") == 1)
    site.publish("inbox/1", "second")
    wait_until("the second wake-up", 2 * WITHIN_S, lambda: times_named(site, "asleep") == 2)


def deleted_sessions(site):
    site.call("POST", "users/leaver", {"password": "leaver-secret"})
    site.device("forgotten", "inbox/2").close()
    site.device("erased", "inbox/2", user=("leaver", "leaver-secret")).close()
    connected = site.subscribed("evicted", "inbox/2", site.nodes[1])
    for client in ("forgotten", "erased"):
        wait_for_presence(site, client, "disconnected")
    wait_for_presence(site, "evicted", "connected")
    before = {client: len(presence(site, client)) for client in ("forgotten", "erased", "evicted")}
    for path in ("sessions/forgotten", "users/leaver/data", "sessions/evicted"):
        site.call("DELETE", path)
    for client, count in before.items():
        wait_for_presence(site, client, "ended")
        check(set(presence(site, client)[count:]) == {"ended"}, f"{client}: {presence(site, client)}")
    connected.close()


def now_ms():
    return int(time.time() * 1000)


def stranded(site, client, topic, node):
    """A device that has caught up on `node`, and does not reconnect."""
    device = site.device(client, topic, node)
    site.publish(topic, "before")
    wait_until("the node reports its progress", WITHIN_S, lambda: device.got and site.call("GET", f"sessions/{client}")["waiting_messages"] == 0)
    device.client.loop_stop()
    return device


def message_after_a_crash(site):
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


def last_seen(site):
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
        return {it["client"]: it["last_seen_ms"] for it in site.call("GET", "users/people/devices")["devices"]}

    wait_until("a later report", WITHIN_S, lambda: site.call("GET", "sessions/crashed").get("last_seen_ms", connected) >= connected)
    victim.kill()
    killed = now_ms()
    site.restart(victim)
    wait_for_presence(site, "crashed", "disconnected")
    device.close()
    before = seen()
    check(second_visit <= before["visitor"] <= left, f"{before} is not the second visit, {second_visit} to {left}")
    check(connected <= before["crashed"] <= killed, f"{before} is not between {connected} and {killed}")
    for node in site.nodes:
        node.kill()
    for node in site.nodes:
        node.start()
    site.cluster.wait_ready()
    check(seen() == before, f"{seen()} after a restart of all nodes")
    listed = {it["client"]: it["last_seen_ms"] for it in site.call("GET", "sessions")["sessions"]}
    check(before.items() <= listed.items(), listed)
    ctl = [site.node.arguments[0], "ctl", "--http", f"127.0.0.1:{site.node.http}", "--token-file", site.cluster.home / "token"]
    timestamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(before["visitor"] // 1000))
    for command in (["sessions", "list"], ["sessions", "show", "visitor"], ["user", "devices", "people"]):
        output = subprocess.run([*ctl, *command], capture_output=True, text=True, timeout=30, check=False)
        check(timestamp in output.stdout, f"{command}: {output.stdout}{output.stderr}")


CASES = {
    "a client is named again after a failed wake-up": failed_wake_up,
    "deleted sessions have ended": deleted_sessions,
    "a message for a client of a dead node names it": message_after_a_crash,
    "last seen survives killed nodes": last_seen,
}
SHORT = (deleted_sessions, last_seen)
