"""Sinks that publish to Mosquitto and to a second cluster."""

import collections
import contextlib
import subprocess
import time

import pytest

from clients import Paho
from doors import make_certificate
from kit import programs
from kit.cluster import Cluster
from kit.gate import DOWN, OPEN, Gate
from report import wait_until
from storage.sinks import servers
from storage.sinks.operator_commands import Operator

pytestmark = pytest.mark.interfaces

TOPICS = 20
WITHIN_S = 90


def url_of(cluster):
    return "mqtt://" + ",".join(f"{node.host}:{node.mqtt}" for node in cluster.nodes)


@contextlib.contextmanager
def subscriber(home, port, prefix):
    """Yields a function that returns the numbers which have arrived, by topic."""
    log, options = home / f"{prefix}.out", ["-h", "127.0.0.1", "-p", str(port), "-q", "1", "-c", "-i", prefix, "-t", f"{prefix}/#"]

    def received():
        numbers = collections.defaultdict(list)
        for topic, number in (line.split() for line in log.read_text().rpartition("\n")[0].splitlines()):
            numbers[topic].append(int(number))
        return numbers

    # The first run creates the session.
    programs.run(["mosquitto_sub", *options, "-E"], 30)
    with programs.running(["mosquitto_sub", *options, "-v"], log):
        yield received


@pytest.mark.long
def test_all_arrives_in_order_while_nodes_on_both_sides_are_killed(magpie):
    """Mosquitto would lose its own queues in a crash, so its connections are cut instead."""
    count = 100_000
    with contextlib.ExitStack() as stack:
        source, target = stack.enter_context(Cluster(magpie)), stack.enter_context(Cluster(magpie))
        operator, mosquitto = Operator(source), stack.enter_context(servers.mosquitto(source.home))
        gate = stack.enter_context(Gate("127.0.0.1", mosquitto))
        receivers = {}
        for name, port, options in [
            ("v5", mosquitto, ["--url", f"mqtt://127.0.0.1:{gate.port}"]),
            ("v3", mosquitto, ["--url", f"mqtt://127.0.0.1:{gate.port}", "--mqtt-version", "3.1.1"]),
            ("cluster", target.nodes[0].mqtt, ["--url", url_of(target)]),
        ]:
            receivers[name] = stack.enter_context(subscriber(source.home, port, name))
            operator.sink("add", name, "--filter", "t/#", "--topic-prefix", name, *options)
        command = ["mosquitto_pub", "-h", "127.0.0.1", "-p", source.nodes[0].mqtt, "-q", "1", "-l", "-t"]
        publishers = [stack.enter_context(programs.running([*command, f"t/{topic}"], source.home / "publishers.log", stdin=subprocess.PIPE)).process
                      for topic in range(TOPICS)]
        each = count // TOPICS
        faults = {
            10: source.nodes[1].kill, 20: target.nodes[1].kill, 25: lambda: gate.set(DOWN), 30: lambda: gate.set(OPEN),
            40: lambda: restart(source, target, index=1), 55: target.nodes[2].kill, 65: source.nodes[2].kill,
        }
        for percent in range(100):
            for publisher in publishers:
                publisher.stdin.write(b"".join(b"%d\n" % number for number in range(each * percent // 100, each * (percent + 1) // 100)))
                publisher.stdin.flush()
            faults.get(percent, lambda: None)()
            time.sleep(0.1)

        duplicates = {}
        for name, received in receivers.items():
            wait_until(f"{name} has all messages", WITHIN_S, lambda get=received: sum(len(set(one)) for one in get().values()) >= count, every=0.5)
            numbers = received()
            assert all(list(dict.fromkeys(one)) == list(range(each)) for one in numbers.values()), f"{name}: first deliveries are out of order"
            duplicates[name] = sum(map(len, numbers.values())) - count
        # A fault repeats what the partitions of one node have sent since their last commits, which is about a percent here.
        assert max(duplicates.values()) < count // 5, f"too many duplicates: {duplicates}"
        print(f"{count} messages, duplicates: {duplicates}")


def restart(*clusters, index):
    for cluster in clusters:
        cluster.nodes[index].start()
    for cluster in clusters:
        cluster.wait_ready()


def test_two_clusters_that_bridge_to_each_other_do_not_loop(magpie):
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(Cluster(magpie, count=1)) for _ in range(2)]
        operators = [Operator(cluster) for cluster in clusters]
        clients = [stack.enter_context(contextlib.closing(Paho(cluster.nodes[0].mqtt, 5))) for cluster in clusters]
        for operator, client, other in zip(operators, clients, reversed(clusters)):
            operator.sink("add", "region", "--filter", "chat/#", "--url", url_of(other))
            client.subscribe(("chat/#", 1))
        for number, client in enumerate(clients):
            client.publish("chat/a", b"from %d" % number, 1)
        # Each sink has passed its own cluster's message and the other's, so an echo would have been published.
        wait_until("both sinks are done", WITHIN_S, lambda: all(one.status("region")["delivered"] >= 2 for one in operators), every=0.2)
        for number, client in enumerate(clients):
            client.publish("chat/a", b"end", 0)
            messages = {message.payload: message for message in client.take(3)}
            assert messages.keys() == {b"from 0", b"from 1", b"end"}, f"cluster {number} got {list(messages)}"
            names = [name for name, _ in messages[b"from %d" % (1 - number)].properties.UserProperty]
            assert names == ["magpie-source-id", "magpie-via"], f"wrong user properties: {names}"
        assert [one.status("region")["lag_messages"] + one.status("region")["delivered"] for one in operators] == [2, 2], "a message has returned"


def test_mosquitto_works_with_a_client_certificate_a_login_an_acl_and_a_size_limit(magpie):
    with Cluster(magpie, count=1) as cluster, contextlib.closing(Paho(cluster.nodes[0].mqtt, 5)) as client:
        operator, home = Operator(cluster), cluster.home
        ca = make_certificate(home)
        programs.run(["openssl", "req", "-x509", "-newkey", "ed25519", "-nodes", "-subj", "/CN=bridge", "-keyout", "client.key", "-out", "client.pem"],
                     30, cwd=home)
        programs.run(["mosquitto_passwd", "-b", "-c", home / "passwords", "ann", "hunter2"], 30)
        settings = [f"certfile {home}/server.pem", f"keyfile {home}/server.key", f"cafile {home}/client.pem", "require_certificate true",
                    f"password_file {home}/passwords", f"acl_file {operator.file('acl', 'user ann', 'topic write +/allowed/#')}", "message_size_limit 1000"]
        with servers.mosquitto(home, *settings) as port:
            add = ("add", "cloud", "--filter", "#", "--url", f"mqtts://localhost:{port}", "--topic-prefix", "site/", "--receiver-ca", ca)
            identity = ("--client-cert", home / "client.pem", "--client-key", home / "client.key", "--username", "ann", "--password-file")
            operator.refused("client certificate", *add)
            operator.refused("password", *add, *identity, operator.file("password", "wrong"))
            operator.sink(*add, *identity, operator.file("password", "hunter2"))
            # Mosquitto takes neither the first nor the last.
            for topic, payload in [("allowed/a", b"x" * 2000), ("allowed/a", b"x"), ("allowed/\x01", b"x")]:
                client.publish(topic, payload, 1)
            # It only closes the connection on the last, so messages of other topics must show that it works.
            for number in range(50):
                client.publish(f"allowed/{number}", b"x", 1)
            wait_until("two dead letters", 2 * WITHIN_S, lambda: [operator.status("cloud")[name] for name in ("delivered", "dead_letters")] == [51, 2], every=0.2)
            client.publish("denied", b"x", 1)
            wait_until("the refusal is shown", WITHIN_S, lambda: operator.status("cloud")["refused"], every=0.2)
            shown = operator.sink("list") + operator.sink("list", "--json") + cluster.nodes[0].log.read_text()
            assert "NotAuthorized" in shown and "hunter2" not in shown and "PRIVATE KEY" not in shown, shown


@pytest.mark.long
def test_mosquitto_with_one_connection_per_login_is_named_and_loses_nothing(magpie):
    with Cluster(magpie, count=1) as cluster, contextlib.closing(Paho(cluster.nodes[0].mqtt, 5)) as client:
        operator = Operator(cluster)
        with servers.mosquitto(cluster.home, "use_username_as_clientid true") as port:
            add = ("add", "cloud", "--filter", "#", "--url", f"mqtt://127.0.0.1:{port}", "--username", "ann")
            operator.refused("use_username_as_clientid", *add)
            operator.sink(*add, "--no-probe")
            rounds = []

            def is_named():
                """A short backlog may pass before any partition has lost two connections."""
                rounds.append(None)
                operator.sink("pause", "cloud")
                for number in range(400):
                    client.publish(f"chat/u{number % 40}@example.com", b"x", 1)
                operator.sink("resume", "cloud")
                time.sleep(2)
                return "only one connection" in (operator.status("cloud")["last_error"] or "")

            wait_until("the cause is named", WITHIN_S, is_named, every=0.2)
            wait_until("all are delivered", WITHIN_S, lambda: operator.status("cloud")["lag_messages"] == 0, every=0.2)
            assert operator.status("cloud")["delivered"] == 400 * len(rounds), f"messages were given up: {operator.status('cloud')}"


def test_the_messages_on_which_mosquitto_closes_an_mqtt_3_connection_are_named_and_skipped(magpie):
    with Cluster(magpie, count=1) as cluster, contextlib.closing(Paho(cluster.nodes[0].mqtt, 5)) as client:
        operator = Operator(cluster)
        with servers.mosquitto(cluster.home, "max_packet_size 1000", "retain_available false") as port:
            operator.sink("add", "cloud", "--filter", "#", "--url", f"mqtt://127.0.0.1:{port}", "--mqtt-version", "3.1.1")
            for delivered, (topic, payload, retain) in enumerate([("large", b"x" * 2000, False), ("retained", b"x", True)]):
                operator.sink("pause", "cloud")
                for number in range(41):
                    client.publish(topic, *((payload, 1, retain) if number == 20 else (b"x", 1)))
                operator.sink("resume", "cloud")
                wait_until("the sink is refused", WITHIN_S, lambda: (it := operator.status("cloud"))["refused"] and it["blocking"] and it["lag_messages"] == 21, every=0.2)
                [blocking] = operator.status("cloud")["blocking"]
                assert blocking["topic"] == topic, f"{blocking} is blamed"
                operator.sink("skip", "cloud", blocking["id"])
                wait_until("the rest is delivered", WITHIN_S, lambda total=40 * (delivered + 1): operator.status("cloud")["delivered"] == total, every=0.2)
