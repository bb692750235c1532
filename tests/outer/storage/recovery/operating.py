"""The operator's side of the cases: commands, API calls and waits."""

import contextlib
import json
import subprocess
import urllib.parse
import urllib.request

from clients import Paho, properties
from nodes import Cluster, http
from report import check, wait_until

PATIENCE_S = 90


def run(magpie, *arguments, code=0, answer=""):
    """Runs a command that must exit with `code`, and returns all its output."""
    done = subprocess.run([magpie, *map(str, arguments)], input=answer, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    check(done.returncode == code, f"magpie {' '.join(map(str, arguments))} exited with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout + done.stderr


def ctl_of(node):
    return "ctl", "--http", f"{node.host}:{node.http}", "--token-file", node.log.with_name("token")


@contextlib.contextmanager
def restored(magpie, *arguments, count=3, environment=None):
    """A running cluster at new addresses, whose first node was made by `magpie restore`. Its `plan` is the output of that command."""
    cluster = Cluster(magpie, count)
    for node in cluster.nodes:
        node.environment = environment or {}
    with cluster.keeping_home():
        cluster.plan = run(magpie, "restore", *arguments, "--data-dir", cluster.nodes[0].directory)
        with cluster:
            yield cluster


def sources_in(plan):
    """The source of each partition, by its number."""
    rows = (line.split() for line in plan.splitlines() if line.startswith("partition "))
    return {int(row[1]): row[2] for row in rows}


def groups_of(node):
    return {group["group"]: group for group in node.status()["groups"]}


def wait_replicated(nodes, partitions=8):
    """Waits until each of at most three nodes votes in the control group and in all partitions."""
    def is_voter(node):
        groups = groups_of(node).values()
        return len(groups) == partitions + 1 and all(len(group["voters"]) == len(nodes) for group in groups)

    wait_until("every node has a replica of every group", PATIENCE_S, lambda: all(map(is_voter, nodes)), 0.2)


def wait_caught_up(survivors, nodes):
    """Waits until the replicas on the survivors have applied everything that any of the nodes has committed by now."""
    committed = {}
    for node in nodes:
        for name, group in groups_of(node).items():
            committed[name] = max(committed.get(name, 0), group["committed"])

    def has_caught_up(node):
        return all(group["applied"] >= committed[name] for name, group in groups_of(node).items())

    wait_until("the survivors catch up", PATIENCE_S, lambda: all(map(has_caught_up, survivors)))


def stored_messages(node):
    """The numbers of messages that a single node has not trimmed yet, and that it keeps for sessions."""
    return total(node, "magpie_messages_young"), total(node, "magpie_messages_kept")


def publish(node, topic, payload, **fields):
    """Publishes at QoS 1 through the API, and returns the message id."""
    body = json.dumps({"topic": topic, "payload": payload, **fields}).encode()
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {node.token}"}
    request = urllib.request.Request(f"http://{node.host}:{node.http}/api/v1/publish", body, headers)
    with urllib.request.urlopen(request, timeout=30) as response:
        return json.loads(response.read())["id"]


def history_of(node, topic):
    """The messages in the history of a topic, oldest first."""
    messages, query = [], "from=0"
    while query:
        status, body = http(node.http, f"/api/v1/messages/{urllib.parse.quote(topic, safe='')}?limit=1000&{query}", token=node.token, seconds=30)
        check(status == 200, f"the history of {topic} on {node.name}: {status} {body}")
        page = json.loads(body)
        messages += page["messages"]
        query = page["next"] and f"after={page['next']}"
    return messages


def total(node, metric):
    """The sum of a metric over its labels."""
    lines = http(node.http, "/metrics", token=node.token)[1].splitlines()
    return sum(float(line.split()[-1]) for line in lines if line.startswith((f"{metric}{{", f"{metric} ")))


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
