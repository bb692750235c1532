"""The costs of a fleet, in counts: the topics in retention queries, the routes with and without `route_covers`, and scans of retained topics."""

import time

import pytest

import packets
from kit import programs
from kit.cluster import CALM, Cluster, Node
from kit.mqtt.blocking import Client, pipeline
from report import wait_until

pytestmark = pytest.mark.default

ASKED = "magpie_retention_query_topics_total"
# A retention round then runs every 100 ms.
HASTY = {"cluster.log_retain": "800ms"}
QUIET_S = 2


def device(node: Node, name: str) -> Client:
    return Client(node.mqtt, name, clean=False, keep_alive_s=0, properties=packets.session_expiry(3600))


def await_messages(cluster: Cluster, kept: int) -> None:
    """Waits until the logs are trimmed, and so many messages are left."""
    wait_until(
        f"{kept} kept messages", 60, lambda: (cluster.metric("magpie_messages_young"), cluster.metric("magpie_messages_kept")) == (0, kept)
    )


def is_quiet(cluster: Cluster) -> bool:
    before = cluster.metric(ASKED)
    time.sleep(QUIET_S)
    return cluster.metric(ASKED) == before


def drain(client: Client, count: int) -> None:
    for _ in range(count):
        client.answer(client.receive(packets.PUBLISH))


@pytest.mark.parametrize("topic_filter", ["dev/#", "$share/workers/dev/#"])
def test_retention_rests_until_a_session_changes(magpie, topic_filter):
    with Cluster(magpie, 1, CALM, HASTY) as cluster:
        [node] = cluster.nodes
        offline = device(node, "offline")
        offline.subscribe(topic_filter, qos=1)
        offline.disconnect()
        # The reports of this session keep the logs growing. Its filter puts all topics into the queries.
        online = device(node, "online")
        online.subscribe("dev/#", qos=1)
        Client(node.mqtt, "sensor").publish_all((f"dev/{number}", b"x") for number in range(50))
        drain(online, 50)
        await_messages(cluster, 50)
        assert cluster.metric(ASKED) >= 50
        wait_until("rounds without queries", 60, lambda: is_quiet(cluster))

        returned = device(node, "offline")
        wait_until("rounds without queries", 60, lambda: is_quiet(cluster))
        assert cluster.metric("magpie_messages_kept") == 50
        drain(returned, 50)
        await_messages(cluster, 0)


def test_the_limit_on_a_session_follows_new_messages_after_a_rest(magpie):
    with Cluster(magpie, 1, CALM, HASTY | {"cluster.session_bytes_max": "16KiB"}) as cluster:
        [node] = cluster.nodes
        sensor = Client(node.mqtt, "sensor")

        def queue(name: str, topic_filter: str, count: int) -> None:
            session = device(node, name)
            session.subscribe(topic_filter, qos=1)
            session.disconnect()
            sensor.publish_all((topic_filter.replace("#", str(number)), bytes(1000)) for number in range(count))

        # Together they exceed the limit, so each is measured. The later sessions have shorter queues.
        queue("other", "other/#", 10)
        queue("early", "dev/#", 10)
        for number in range(4):
            queue(f"late-{number}", "dev/#", 0)
        await_messages(cluster, 20)
        wait_until("rounds without queries", 60, lambda: is_quiet(cluster))
        assert cluster.metric("magpie_sessions_cut_total") == 0

        sensor.publish_all((f"dev/{number}", bytes(1000)) for number in range(10))
        wait_until("a loss", 60, lambda: cluster.metric("magpie_sessions_cut_total") > 0)
        losers = [name for name in ("other", "early", "late-0", "late-3") if node.api.get(f"/sessions/{name}")["messages_lost"]]
        assert losers == ["early"]


def test_retention_asks_only_about_the_topics_that_sessions_may_need(magpie):
    with Cluster(magpie, 1, CALM, HASTY) as cluster:
        [node] = cluster.nodes
        for number in range(40):
            meter = device(node, f"meter-{number}")
            meter.subscribe(f"dev/{number}/set", qos=1)
            meter.disconnect()
        sensor = Client(node.mqtt, "sensor")
        readings = [(f"dev/{number}/reading", b"x") for number in range(40)]
        sensor.publish_all([*readings, ("dev/7/set", b"on")])
        await_messages(cluster, 1)
        wait_until("rounds without queries", 60, lambda: is_quiet(cluster))
        before = cluster.metric(ASKED)
        sensor.publish_all(readings)
        # The gauges follow the rounds.
        time.sleep(QUIET_S)
        await_messages(cluster, 1)
        assert cluster.metric(ASKED) == before > 0

        watcher = device(node, "watcher")
        watcher.subscribe("dev/+/reading", qos=1)
        watcher.disconnect()
        sensor.publish_all(readings)
        await_messages(cluster, 41)
        drain(device(node, "watcher"), 40)


def test_covered_filters_share_one_route_and_get_only_their_messages(magpie):
    # With one replica of each partition, most messages come through the tails of other nodes.
    settings = {"route_covers": "cmd/+/set", "replication_factor": 1, "cluster.route_linger": "1s"}
    with Cluster(magpie, 3, CALM, settings) as cluster:
        home, other, _ = cluster.nodes

        def await_routes(count: int) -> None:
            wait_until(f"{count} routes", 60, lambda: other.status()["routes"] == count)

        meters = [device(home, f"meter-{number}") for number in range(12)]
        for number, meter in enumerate(meters):
            meter.subscribe(f"cmd/{number}/set", qos=1)
        await_routes(1)
        meters[0].subscribe("cmd/0/#", "$share/all/cmd/none/set", qos=0)
        await_routes(3)
        meters.pop(0).disconnect()
        await_routes(1)

        backend = Client(other.mqtt, "backend")
        for qos in (0, 1):
            backend.send(b"".join(packets.publish(f"cmd/{number}/set", b"%d" % number, qos, 1 + number) for number in range(12)))
            assert [meter.receive(packets.PUBLISH).payload for meter in meters] == [b"%d" % number for number in range(1, 12)]
        for meter in meters:
            meter.disconnect()
        await_routes(0)


def test_an_alarm_suggests_a_cover_that_ends_it(magpie):
    # The routes of these filters take 13 MiB, and a 16th of the node's budget is 12 MiB.
    filters = [f"cmd/{number:0900}/set" for number in range(13_000)]

    def subscribe(node: Node, name: str, some: list[str]) -> Client:
        gateway = Client(node.mqtt, name, keep_alive_s=0)
        for at in range(0, len(some), 500):
            gateway.subscribe(*some[at:at + 500])
        return gateway

    def suggested(node: Node) -> list[str]:
        return [alarm["subject"] for alarm in node.api.alarms() if alarm["kind"] == "routes_large"]

    with Cluster(magpie, 1, CALM, {"memory_max": "512MiB"}) as cluster:
        [node] = cluster.nodes
        gateways = [subscribe(node, "first", filters[:6500])]
        assert suggested(node) == []
        gateways.append(subscribe(node, "second", filters[6500:]))
        wait_until("the alarm", 60, lambda: suggested(node) == ["cmd/+/set"])

        cluster.configure({"route_covers": "cmd/+/set"}).crash()
        gateways = [subscribe(node, "first", filters[:6500]), subscribe(node, "second", filters[6500:])]
        wait_until("one route", 60, lambda: node.status()["routes"] == 1)
        assert suggested(node) == []


@pytest.mark.parametrize("cover", ["cmd/#/set", "cmd/1/set", "$share/all/cmd/#"])
def test_a_cover_must_be_a_plain_filter_with_a_wildcard(magpie, cover):
    done = programs.run([magpie, "check-config", "--route-covers", cover], code=None)
    assert done.returncode != 0 and f'"{cover}" is not a cover: ' in done.stdout + done.stderr


def test_subscribers_find_a_few_retained_messages_among_many_topics(magpie):
    """Most pages are empty, because each ends after 8,192 topics."""
    alarms = [f"last/{it}/alarm" for it in (0, 3, 99_999)]
    with Cluster(magpie, 1, CALM, {"partitions": 1}) as cluster:
        [node] = cluster.nodes
        topics = [f"last/{it}/state" for it in range(29_997)] + alarms
        batches = (topics[at:at + 100] for at in range(0, len(topics), 100))
        encoded = (b"".join(packets.publish(topic, b"x", 1, number, retain=True) for number, topic in enumerate(it, 1)) for it in batches)
        pipeline([Client(node.mqtt, "devices")], ((100, it) for it in encoded))
        clients = [Client(node.mqtt, f"watcher{it}") for it in range(200)]
        for client in clients:
            client.send(packets.subscribe(["$caught-up", "last/+/alarm"]))
        for client in clients:
            assert client.require(packets.SUBACK, 60).payload == bytes(2)
            assert [client.require(packets.PUBLISH, 60).topic for _ in range(4)] == [*alarms, "$caught-up"]
            client.close()
