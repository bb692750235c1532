"""Wrong system clocks under libfaketime. A minority has no effect but an alarm, and a held jump of all clocks hides what has expired, but deletes and fires nothing."""

import contextlib
import itertools
import time
from collections.abc import Iterator

import pytest

import packets
from kit import logins
from kit.clocks import Clocks
from kit.cluster import STEADY, Cluster, Node
from kit.mqtt.blocking import Client
from kit.mqtt.decoding import EXPIRY
from report import wait_until
from resilience.availability.certificates import secure
from storage.rolling import released

pytestmark = pytest.mark.default

HOUR_S = 3600
DAY_S = 24 * HOUR_S
YEAR_S = 365 * DAY_S
WITHIN_S = 60
# Every task that deletes or fires looks at the time at least once in this time.
EXPOSURE_S = 2.5
# Enough to reach every partition.
TOPICS = 4
# Expired messages leave the disks at once, so that a correction of the clocks cannot bring them back.
SETTINGS = {"cluster.delayed": True, "history.expire_within": "4s"}


class Witness:
    """Keeps retained, queued, history and scheduled messages with an hour to live, a ban and an API key, and checks that they stay."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster, self.api = cluster, cluster.nodes[0].api
        self.numbers = itertools.count()
        # How far the clocks were ahead when each topic got its message.
        self.topics: dict[str, int] = {}
        self.ahead_s = 0
        self.api.keep_history("kept/#", for_s=HOUR_S)
        self.api.call("PUT", "/bans/client:banned", {"for_s": HOUR_S})
        self.api.call("POST", "/api-keys", {"name": "lasting", "scope": "read", "for_s": HOUR_S}, 201)
        for node in cluster.nodes:
            session = self.resume(node)
            session.subscribe("kept/#", qos=1)
            session.disconnect()
        self.publish()

    def resume(self, node: Node) -> Client:
        return Client(node.mqtt, f"offline-{node.name}", clean=False, properties=packets.session_expiry(HOUR_S))

    def publish(self) -> None:
        """Publishes and schedules messages on every node."""
        for node in self.cluster.nodes:
            for number in itertools.islice(self.numbers, TOPICS):
                node.api.publish(f"kept/{number}", retain=True, expiry_s=HOUR_S)
                node.api.publish(f"later/{number}", delay_s=HOUR_S)
                self.topics[f"kept/{number}"] = self.ahead_s

    def expose(self, jump_s: int = 0) -> None:
        """Publishes while this jump is held, gives the cluster time to do harm, and checks every node."""
        self.ahead_s = max(jump_s, 0)
        self.publish()
        for node in self.cluster.nodes:
            # Each of these changes removes the entries that have ended.
            name = f"other{next(self.numbers)}"
            node.api.call("PUT", f"/bans/client:{name}", {"for_s": HOUR_S})
            node.api.call("POST", "/api-keys", {"name": name, "scope": "read"}, 201)
        time.sleep(EXPOSURE_S)
        self.check()

    def check(self) -> None:
        visible = {topic for topic, dated_s in self.topics.items() if self.ahead_s < dated_s + HOUR_S}
        for node in self.cluster.nodes:
            assert node.is_ready(), node.readiness()
            # A session stays offline while it would skip messages. It acknowledges nothing, so they stay queued.
            if len(visible) == len(self.topics):
                session = self.resume(node)
                self.receive_all(session, visible)
                session.disconnect()
            subscriber = Client(node.mqtt, "subscriber")
            subscriber.subscribe("kept/#")
            self.receive_all(subscriber, visible)
            subscriber.disconnect()
            assert {message["topic"] for page in node.api.pages("/retained") for message in page["messages"]} == visible
            assert [topic for topic in self.topics if len(node.api.messages(topic)["messages"]) != (topic in visible)] == []
            assert sum(len(page["messages"]) for page in node.api.pages("/delayed")) == len(self.topics)
            assert "lasting" in {key["name"] for key in node.api.get("/api-keys")["keys"]}
            with pytest.raises(packets.Closed, match="0x8a"):
                Client(node.mqtt, "banned")

    def receive_all(self, client: Client, topics: set[str]) -> None:
        missing = set(topics)
        while missing:
            message = client.receive(packets.PUBLISH)
            assert message.topic in topics
            assert HOUR_S / 2 < message.values(EXPIRY)[0] <= HOUR_S
            missing.discard(message.topic)


@contextlib.contextmanager
def running(magpie, first_ahead_s: tuple[int, ...] = ()) -> Iterator[tuple[Cluster, Clocks]]:
    cluster = Cluster(magpie, 3, STEADY, SETTINGS | {"session.inflight_max": 1000, "session.adaptive_inflight": False}).with_chats()
    clocks = Clocks(cluster)
    for node, ahead_s in zip(cluster.nodes, first_ahead_s, strict=False):
        clocks.set(ahead_s, node)
    with cluster:
        yield cluster, clocks


def await_alarms(cluster: Cluster, kind: str | None, *nodes: Node) -> None:
    """Waits until these nodes raise this alarm, and there is no other alarm about clocks."""
    def raised() -> set[tuple[str, str]]:
        return {(alarm["kind"], alarm["node"]) for alarm in cluster.nodes[0].api.alarms() if "clock" in alarm["kind"]}

    wait_until(f"only the alarm {kind}", WITHIN_S, lambda: raised() == {(kind, node.name) for node in nodes}, 0.2)


def await_metric(name: str, value: float, *nodes: Node, within: float = 1) -> None:
    wait_until(f"{name} is {value}", WITHIN_S, lambda: all(abs(node.api.metric(name) - value) < within for node in nodes), 0.2)


def is_stoppable(node: Node) -> bool:
    return node.api.request("GET", "/stoppablez").status == 200


def check_tokens(node: Node) -> None:
    """The node judges tokens by the true time."""
    now_s = int(time.time())
    client = Client(node.mqtt, "ann", username="ann", password=logins.token({"nbf": now_s, "exp": now_s + 600}))
    client.subscribe("anything")
    client.disconnect()
    for claims in ({"exp": now_s - 10}, {"nbf": now_s + 600, "exp": now_s + 1200}):
        with pytest.raises(packets.Closed, match="CONNACK"):
            Client(node.mqtt, "ann", username="ann", password=logins.token(claims))


def check_schedule(cluster: Cluster) -> None:
    """A message with a short delay arrives from every node."""
    subscriber = Client(cluster.nodes[0].mqtt, "awaiting")
    subscriber.subscribe("soon/#")
    topics = {node.name: f"soon/{node.name}" for node in cluster.nodes}
    for node in cluster.nodes:
        node.api.publish(topics[node.name], delay_s=1)
    assert {subscriber.receive(packets.PUBLISH).topic for _ in topics} == set(topics.values())
    subscriber.disconnect()


def test_one_wrong_clock_only_raises_an_alarm(magpie, long):
    errors_s = [-YEAR_S, DAY_S, *([3, -3, 60, -60, 30 * YEAR_S, -30 * YEAR_S] if long else [])]
    with running(magpie, (errors_s[0],)) as (cluster, clocks):
        wrong = cluster.nodes[0]
        wait_until("it leads a partition", WITHIN_S, lambda: wrong.leads() - {"control"})
        witness = Witness(cluster)
        for ahead_s in errors_s:
            clocks.set(ahead_s, wrong)
            await_metric("magpie_clock_offset_seconds", ahead_s, wrong)
            if long:
                wrong.stop()
                wrong.start()
                cluster.wait_ready()
            await_alarms(cluster, "wrong_clock", wrong)
            witness.expose()
            check_tokens(wrong)
            check_schedule(cluster)
        # Without a third clock, the two others keep the time that they had.
        wait_until("a third node may stop", WITHIN_S, lambda: is_stoppable(cluster.nodes[2]))
        cluster.nodes[2].stop()
        cluster.nodes.pop()
        cluster.wait_ready()
        witness.expose()
        check_tokens(wrong)
        clocks.set(0, wrong)
        await_alarms(cluster, None)
        witness.check()


@pytest.mark.long
def test_a_corrected_jump_of_all_clocks_deletes_and_fires_nothing(magpie, long):
    with running(magpie) as (cluster, clocks):
        witness = Witness(cluster)
        for ahead_s in [DAY_S, -YEAR_S, *([600, -600, -DAY_S, 30 * YEAR_S] if long else [])]:
            clocks.set(ahead_s, *cluster.nodes)
            await_metric("magpie_clock_held_jump_seconds", ahead_s, *cluster.nodes)
            await_alarms(cluster, "clock_hold", *cluster.nodes)
            witness.expose(ahead_s)
            check_schedule(cluster)
            witness.api.call("PUT", "/backup/last", None, 204)
            if long:
                cluster.crash()
                await_alarms(cluster, "clock_hold", *cluster.nodes)
                witness.expose(ahead_s)
                clocks.set(0, *cluster.nodes)
                await_alarms(cluster, None)
        clocks.set(0, *cluster.nodes)
        await_alarms(cluster, None)
        witness.expose()
        check_schedule(cluster)
        # No backup of a jump forward silences the alert about old backups.
        witness.api.call("PUT", "/backup/last", None, 204)
        await_metric("magpie_backup_last_timestamp_seconds", time.time(), *cluster.nodes, within=WITHIN_S)

        # The same tasks do delete and fire once a jump is accepted.
        clocks.set(40 * YEAR_S, *cluster.nodes)
        await_metric("magpie_clock_held_jump_seconds", 40 * YEAR_S, *cluster.nodes)
        end_hold(cluster)
        wait_until("the messages are due", WITHIN_S, lambda: not witness.api.get("/delayed")["messages"])
        wait_until("the messages expire", WITHIN_S, lambda: cluster.metric("magpie_retained_messages") == 0)
        Client(cluster.nodes[0].mqtt, "banned").disconnect()


def end_hold(cluster: Cluster) -> None:
    cluster.nodes[0].ctl("settings", "set", "cluster.clock_hold", "0s", "--yes")
    await_metric("magpie_clock_held_jump_seconds", 0, *cluster.nodes)
    # The alarm now asks for the next step.
    await_alarms(cluster, "clock_hold", *cluster.nodes)
    cluster.nodes[0].ctl("settings", "unset", "cluster.clock_hold")
    await_alarms(cluster, None)


def test_nothing_expired_is_served_after_a_long_stop(magpie):
    cluster = Cluster(magpie, 1, STEADY, SETTINGS).with_chats()
    clocks, node = Clocks(cluster), cluster.nodes[0]

    def resume() -> Client:
        return Client(node.mqtt, "door", clean=False, properties=packets.session_expiry(DAY_S))

    with cluster:
        node.api.keep_history("door/#", edit_within_s=HOUR_S)
        door = resume()
        door.subscribe("door/#", qos=1)
        door.disconnect()
        node.api.publish("door/unlock", retain=True, expiry_s=600)
        deleted = node.api.publish("door/deleted", expiry_s=600)
        node.api.publish("door/lasting")
        node.api.publish("later", delay_s=HOUR_S)
        node.stop()
        clocks.set(12 * HOUR_S, node)
        node.start()
        cluster.wait_ready()
        await_alarms(cluster, "clock_hold", node)

        assert node.api.get("/sessions/door")["waiting_messages"] == 1
        door = resume()
        assert door.receive(packets.PUBLISH).topic == "door/lasting"
        door.disconnect()
        assert node.api.get("/retained")["messages"] == node.api.messages("door/unlock")["messages"] == []
        check_schedule(cluster)
        assert [message["topic"] for message in node.api.get("/delayed")["messages"]] == ["later"]
        node.api.publish("door/deleted", "", deletes=deleted)
        assert "expired messages stay" in node.ctl("erasure", "status").stdout

        # If the clock was wrong instead, the hidden messages return, except for the deleted one.
        clocks.set(0, node)
        await_alarms(cluster, None)
        assert "expired" not in node.ctl("erasure", "status").stdout
        assert len(node.api.get("/retained")["messages"]) == len(node.api.messages("door/unlock")["messages"]) == 1
        assert deleted not in {message["id"] for message in node.api.messages("door/deleted")["messages"]}


def test_no_expired_message_is_counted_or_published_from_the_schedule(magpie):
    cluster = Cluster(magpie, 1, STEADY, SETTINGS).with_chats()
    clocks, node = Clocks(cluster), cluster.nodes[0]
    with cluster:
        node.api.publish("door/unlock", retain=True, delay_s=HOUR_S, expiry_s=60)
        node.api.publish("door/greeting", retain=True, delay_s=HOUR_S, expiry_s=DAY_S)
        node.api.publish("state/expired", retain=True, expiry_s=600)
        node.api.publish("state/lasting", retain=True)
        node.stop()
        clocks.set(12 * HOUR_S, node)
        node.start()
        cluster.wait_ready()
        await_alarms(cluster, "clock_hold", node)
        wait_until("the retained messages are counted", WITHIN_S, lambda: retained_count(node) > 0)
        assert retained_count(node) == 1

        end_hold(cluster)
        wait_until("both messages are due", WITHIN_S, lambda: not node.api.get("/delayed")["messages"])
        door = Client(node.mqtt, "door")
        door.subscribe("door/#", qos=1)
        greeting = door.receive(packets.PUBLISH)
        assert greeting.topic == "door/greeting" and 12 * HOUR_S < greeting.values(EXPIRY)[0] <= 13 * HOUR_S
        assert [message["topic"] for message in node.api.get("/retained")["messages"]] == ["door/greeting", "state/lasting"]


def retained_count(node: Node) -> int:
    client = Client(node.mqtt, "counter")
    client.subscribe("$SYS/broker/retained messages/count")
    count = int(client.receive(packets.PUBLISH).payload)
    client.disconnect()
    return count


def test_a_wrong_clock_on_the_first_restored_node_deletes_and_fires_nothing(magpie, tmp_path):
    backup = tmp_path / "backup"
    with Cluster(magpie, 1, STEADY, SETTINGS) as source:
        api = source.nodes[0].api
        api.keep_history("kept/#", for_s=HOUR_S)
        api.publish("kept/message", retain=True, expiry_s=HOUR_S)
        api.publish("later", delay_s=HOUR_S)
        source.nodes[0].ctl("backup", backup)
    cluster = Cluster(magpie, 1, STEADY, SETTINGS)
    clocks, node = Clocks(cluster), cluster.nodes[0]
    clocks.set(DAY_S, node)
    with cluster.restored(backup):
        await_alarms(cluster, "clock_hold", node)
        time.sleep(EXPOSURE_S)
        clocks.set(0, node)
        await_alarms(cluster, None)
        assert len(node.api.messages("kept/message")["messages"]) == len(node.api.get("/delayed")["messages"]) == 1
        assert cluster.metric("magpie_retained_messages") == 1


@pytest.mark.long
def test_nodes_that_start_with_three_different_times_serve_but_delete_nothing(magpie):
    with running(magpie, (-YEAR_S, 0, -DAY_S)) as (cluster, clocks):
        await_alarms(cluster, "clock_hold", *cluster.nodes)
        api = cluster.nodes[0].api
        api.keep_history("kept/#", for_s=HOUR_S)
        api.publish("kept/early", expiry_s=HOUR_S)
        api.call("POST", "/publish", {"topic": "later", "payload": "x", "qos": 1, "delay_s": 1}, 503)
        clocks.set(0, cluster.nodes[2])
        await_alarms(cluster, "wrong_clock", cluster.nodes[0])
        check_schedule(cluster)
        assert len(api.messages("kept/early")["messages"]) == 1


@pytest.mark.long
def test_tls_between_nodes_uses_cluster_time(magpie):
    cluster = Cluster(magpie, 3, STEADY)
    secure(cluster)
    clocks = Clocks(cluster)
    with cluster:
        wrong, other, _ = cluster.nodes
        clocks.set(YEAR_S, wrong)
        await_alarms(cluster, "wrong_clock", wrong)
        # The new connections need handshakes with the node whose clock is past the certificates' expiry.
        other.stop()
        other.start()
        cluster.wait_ready()
        wait_until("all links are direct", WITHIN_S, lambda: [alarm["kind"] for alarm in other.api.alarms()] == ["wrong_clock"])
        wrong.stop()
        wrong.start()
        wait_until("it names the cause", WITHIN_S, lambda: "correct the clock" in wrong.readiness()[1])
        clocks.set(0, wrong)
        cluster.wait_ready()


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_wrong_clock_keeps_the_others_running_beside_the_last_release(magpie, baseline):
    cluster = Cluster(magpie, 3, STEADY)
    new, old, _ = cluster.nodes
    old.run_by(baseline or released.binary() or pytest.skip(released.MISSING), {})
    clocks = Clocks(cluster)
    with cluster:
        for wrong in (old, new):
            clocks.set(60, wrong)
            await_alarms(cluster, "wrong_clock", wrong)
            assert all(node.is_ready() for node in cluster.nodes)
            clocks.set(0, wrong)
            await_alarms(cluster, None)
