"""The plan of a restore, waits for replicas, and a phone with a persistent session."""

from clients import Paho, properties
from report import check, wait_until

PATIENCE_S = 90


def sources_in(plan):
    """The source of each partition, by its number."""
    rows = (line.split() for line in plan.splitlines() if line.startswith("partition "))
    return {int(row[1]): row[2] for row in rows}


def groups_of(node):
    return {group["group"]: group for group in node.status()["groups"]}


def wait_caught_up(survivors, nodes):
    """Waits until the replicas on the survivors have applied everything that any of the nodes has committed by now."""
    committed = {}
    for node in nodes:
        for name, group in groups_of(node).items():
            committed[name] = max(committed.get(name, 0), group["committed"])

    def has_caught_up(node):
        return all(group["applied"] >= committed[name] for name, group in groups_of(node).items())

    wait_until("the survivors catch up", PATIENCE_S, lambda: all(map(has_caught_up, survivors)))


def phone(node, user=None):
    """Connects with a persistent session, and asks for message ids."""
    wanted = properties("CONNECT", SessionExpiryInterval=3600, UserProperty=[("magpie-want", "id")])
    return Paho(node.mqtt, 5, "phone", connect_properties=wanted, clean=False, user=user)


def subscribe_offline(node):
    """Leaves an offline session that is subscribed to `chat/#`."""
    client = phone(node)
    check(client.subscribe(("chat/#", 1)) == [1], "the subscription was refused")
    client.close()


def fetch(node, count, present, user=None):
    """Resumes a session without subscribing, and returns the ids of its `count` queued messages by payload."""
    client = phone(node, user)
    try:
        check(client.connack[2].session_present == present, f"Session Present is not {int(present)}")
        messages = client.take(count) + client.settle(0.3)
    finally:
        client.close()
    check(len(messages) == count, f"the phone received {[message.payload for message in messages]}, not {count} messages")
    return {message.payload.decode(): dict(message.properties.UserProperty)["magpie-id"] for message in messages}
