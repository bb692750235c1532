"""A cluster is lost under the durability suite's load, with a share group added. Its oracle then judges the restored cluster."""

import base64
import os
import signal
import subprocess
import time
from collections import namedtuple

import pytest

from durable_clients import Client, Publisher, Subscriber
from durable_rig import Rig, told
from kit.api import path
from kit.cluster import Cluster, partition_of
from kit.mqtt import blocking
from report import Failure, wait_until
from storage.inspection import wait_replicated
from storage.recovery.operating import PATIENCE_S, groups_of, sources_in, wait_caught_up

pytestmark = pytest.mark.release

SHARED = "$share/workers/t/#"
# In the long run, logs are trimmed during the load, so that queued messages are rows of the store too.
TRIMMING = {"cluster.log_retain": "5s"}

# The arguments of `magpie restore`, and since when writes may be missing from a backup and from a directory among them.
Loss = namedtuple("Loss", "arguments backup_at directories_at", defaults=(None, None))


class Worker(Client):
    """A member of the share group, with a persistent session."""

    def __init__(self, rig, name, done, subscribes):
        super().__init__(rig, name, 5)
        self.done, self.subscribes, self.suback = done, subscribes, None

    def on_connected(self):
        if self.subscribes and self.suback is None:
            self.paho.subscribe(SHARED, 2)

    def received(self, message):
        publisher, number = message.payload.split(b" ", 2)[:2]
        self.done.add((publisher.decode(), int(number)))


class WithShareGroup(Rig):
    """Adds two workers, a member that never acknowledges, and clients whose wills become due only with the cluster's loss."""

    def __init__(self, cluster, random):
        super().__init__(cluster, None, random, random.random())
        self.done = set()
        self.workers = [Worker(self, f"worker{number}", self.done, True) for number in range(2)]
        self.sockets = []

    def everyone(self):
        return [*super().everyone(), *self.workers]

    def start(self):
        for worker in self.workers:
            worker.start()
        wait_until("the workers subscribe", PATIENCE_S, lambda: all(worker.suback == [2] for worker in self.workers))
        stuck = blocking.Client(self.cluster.nodes[0].mqtt, "stuck", 4, clean=False)
        stuck.subscribe(SHARED, qos=2)
        super().start()
        self.parked = [f"parked{number}" for number in range(len(self.cluster.nodes))]
        pairs = zip(self.cluster.nodes, self.parked)
        self.sockets = [stuck, *(blocking.Client(node.mqtt, name, keep_alive_s=0, will=("will/parked", name, 1, False)) for node, name in pairs)]

    def stop(self):
        super().stop()
        for connection in self.sockets:
            connection.close()

    def note_promises(self):
        """Notes the retained messages and wills that every later source must reflect. From here on, the group's messages are queued."""
        cancelled = {will for will, due in list(self.wills.due.items()) if due == 0}
        for worker in self.workers:
            worker.wanted = False
        self.history = {topic: history_of(self.cluster.nodes[0], topic) for topic in self.topics()}
        # A DISCONNECT has no acknowledgement, so this allows for its commit.
        time.sleep(2)
        self.cancelled_wills, self.last_retained = cancelled, dict(self.retained.last)
        self.due_wills = {will for will, due in list(self.wills.due.items()) if due == 1} | set(self.parked)

    def topics(self):
        return {sent.topic for sent in list(self.oracle.sent.values()) if sent.topic.startswith("t/")}

    def judge_history(self, node, is_promised):
        """Each topic's history must continue the one from before the loss, with the same ids, and have all promised messages."""
        wrong, found = [], set()
        for topic in self.topics():
            before, messages = self.history.get(topic, []), history_of(node, topic)
            if messages[: len(before)] != before:
                wrong.append(("history", f"{topic} on {node.name} does not begin as before"))
            for message in messages:
                payload = message["payload"].encode() if "payload" in message else base64.b64decode(message["payload_base64"])
                publisher, number = payload.split(b" ", 2)[:2]
                found.add((publisher.decode(), int(number)))
        promised = {key for key, sent in list(self.oracle.sent.items()) if sent.acknowledged and sent.topic.startswith("t/") and is_promised(key, sent)}
        assert promised and any(self.history.values()), "there is no history to compare"
        return wrong + [("history", f"{node.name} lacks {key}") for key in promised - found]

    def move_to(self, cluster, is_promised):
        """Replaces the clients by ones without state that never subscribe, and checks that every promised message reaches them."""
        self.cluster, oracle = cluster, self.oracle
        self.retained.last = self.last_retained
        wrong = self.retained.judge("restored", self._fresh_look(cluster.nodes[0]))
        old = set(oracle.sent)
        for owed in oracle.owed.values():
            owed -= {key for key in owed if not is_promised(oracle.sent[key])}
        queued = oracle.waiting()
        assert queued > 0, "no message was queued"

        self.mortals, self.sleepers = [], []
        self.subscribers = [Subscriber(self, one.name, one.version, one.filters) for one in self.subscribers]
        self.workers = [Worker(self, one.name, self.done, False) for one in self.workers]
        self.publishers = [Publisher(self, f"pub{number}", 5, True, 0.01) for number in (100, 101)]
        for one in self.publishers:
            one.start()
        wait_until("new messages", PATIENCE_S, lambda: all(len(one.acknowledged_at) > 100 for one in self.publishers))
        for one in self.subscribers:
            one.subscribed = True
        for one in (*self.subscribers, *self.workers):
            one.start()
        for one in self.publishers:
            one.publishing = False

        def missing():
            self._check_clients()
            acknowledged = [(key, sent) for key, sent in list(oracle.sent.items()) if sent.acknowledged and sent.topic.startswith("t/")]
            shared = [key for key, sent in acknowledged if key not in self.done and (key not in old or is_promised(sent))]
            wills = [will for will in self.due_wills if not self.wills.came[will]]
            return {"unacknowledged": sum(len(one.under_way) for one in self.publishers), "queued": oracle.waiting(), "shared": shared, "wills": wills}

        try:
            wait_until("all arrives", PATIENCE_S, lambda: not any(missing().values()), 0.2)
        except Failure:
            wrong.append(("missing", str(missing())[:500]))
        # Only messages from before the restore may be repeated at QoS 2.
        wrong += [(kind, words) for kind, words in oracle.judge()[1] if kind != "doubles" or " of pub10" in words]
        wrong += [("wills", f"the cancelled will {will} was published") for will in self.cancelled_wills if self.wills.came[will]]
        wrong += self.judge_history(cluster.nodes[0], lambda key, sent: key not in old or is_promised(sent))
        wrong += [("history", f"{node.name} reports a loss") for node in cluster.nodes if node.api.metric("magpie_history_losses_total")]
        told(wrong)
        assert not wrong, f"{len(wrong)} promises are broken"
        print(f"{queued} queued deliveries and {len(self.due_wills)} wills arrived")


def history_of(node, topic):
    return [message for page in node.api.pages(path("messages", topic), limit=1000, **{"from": 0}) for message in page["messages"]]


def backup_while_a_node_dies(random, cluster):
    first, victim = cluster.nodes[0], random.choice(cluster.nodes[1:])
    backup = cluster.home / "backup"
    # The backup cannot finish before the kill: it waits for the frozen node, or for the elections that replace it.
    victim.signal(signal.SIGSTOP)
    began = time.monotonic()
    command = [first.magpie, "ctl", "backup", backup]
    with subprocess.Popen(command, env=os.environ | first.ctl_variables, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE) as process:
        time.sleep(0.5)
        was_running = process.poll() is None
        victim.kill()
        errors = process.communicate(timeout=2 * PATIENCE_S)[1]
    assert was_running and process.returncode == 0, f"the backup exited with {process.returncode}, running at the kill: {was_running}: {errors}"
    return Loss([backup], backup_at=began)


def one_of_three(random, cluster):
    survivor, now = random.choice(cluster.nodes), time.monotonic()
    wait_caught_up([survivor], cluster.nodes)
    return Loss(["--from-data-dir", survivor.directory, "--yes"], directories_at=now)


def two_of_five(random, cluster):
    """The survivors are the two nodes without a replica of one partition, so that one comes from the backup."""
    backup, began = cluster.home / "backup", time.monotonic()
    cluster.nodes[0].ctl("backup", backup)
    time.sleep(1)
    lost = str(random.randrange(8))
    survivors, now = [node for node in cluster.nodes if lost not in groups_of(node)], time.monotonic()
    assert len(survivors) == 2, f"{5 - len(survivors)} nodes have partition {lost}"
    wait_caught_up(survivors, cluster.nodes)
    return Loss(["--from-data-dir", *(node.directory for node in survivors), backup, "--yes"], began, now)


def wait_history_copied(nodes):
    """Waits until every node has history files, and no hole between them."""
    def has_copied(node):
        return node.api.metric("magpie_history_bytes") > 0 and node.api.metric("magpie_history_holes") == 0

    # The holes of the newest replica reach the metric within this time.
    time.sleep(2)
    wait_until("the nodes that joined copy the history", PATIENCE_S, lambda: all(map(has_copied, nodes)), 0.2)


@pytest.mark.parametrize(("count", "before_the_loss", "partitions"), [
    pytest.param(3, backup_while_a_node_dies, 8, id="a backup during which a node is killed"),
    pytest.param(3, one_of_three, 8, id="one survivor of three"),
    # These take a minute each. The binary's tests restore to more partitions without a load.
    pytest.param(5, two_of_five, 8, id="two survivors of five, and a backup", marks=pytest.mark.long),
    pytest.param(3, backup_while_a_node_dies, 32, id="8 partitions restored to 32", marks=pytest.mark.long),
])
@pytest.mark.parametrize("_round", [1, pytest.param(2, marks=pytest.mark.long), pytest.param(3, marks=pytest.mark.long)])
def test_all_promises_hold_after_a_restore(magpie, long, random, _round, count, before_the_loss, partitions):
    settings = TRIMMING if long else {}
    old = Cluster(magpie, count, settings=settings)
    load = WithShareGroup(old, random)
    with old.keeping_home():
        try:
            with old:
                old.nodes[0].ctl("history", "set", "t/#", "--for", "1d")
                load.start()
                time.sleep(40 if long else 2)
                load.note_promises()
                loss = before_the_loss(random, old)
                time.sleep(0.5)
                for node in old.nodes:
                    node.process.kill()
            load.stop()
            new = Cluster(magpie, settings=settings)
            with new.restored(*loss.arguments, "--partitions", partitions) as plan:
                is_backup = {number: source.endswith("backup") for number, source in sources_in(plan).items()}
                expected = {kind for kind, at in ((True, loss.backup_at), (False, loss.directories_at)) if at}
                assert set(is_backup.values()) == expected, f"unexpected sources: {plan}"
                # The nodes that joined must have everything without the restored one.
                wait_replicated(new.nodes, partitions)
                wait_history_copied(new.nodes)
                new.nodes.pop(0).kill()
                new.wait_ready()
                load.move_to(new, lambda sent: sent.acknowledged < (loss.backup_at if is_backup[partition_of(sent.topic)] else loss.directories_at))
        finally:
            load.stop()
