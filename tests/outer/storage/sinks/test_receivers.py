"""The everyday behavior of receivers: quotas, failing partitions, size limits, deployments, and certificates made in a hurry."""

import collections
import contextlib
import json
import ssl
import time

import pytest

from kit import CACHE, programs, webhook
from report import wait_until
from storage.sinks import servers
from storage.sinks.kafka import TOPIC, MockCluster, StrictGate
from storage.sinks.operator_commands import WITHIN_S

pytestmark = pytest.mark.interfaces


def publish_numbers(site, prefix, count):
    """The numbers below `count`, over 16 topics."""
    for topic in range(16):
        command = ["mosquitto_pub", "-h", "127.0.0.1", "-p", str(site.node.mqtt), "-q", "1", "-t", f"{prefix}/{topic}", "-l"]
        programs.run(command, 60, stdin="".join(f"{number}\n" for number in range(topic, count, 16)))


def check_once_and_in_order(records, count):
    by_key = collections.defaultdict(list)
    for record in records:
        by_key[record["key"]].append(int(record["payload"]))
    assert all(numbers == sorted(numbers) for numbers in by_key.values()), "the records of a topic are out of order"
    assert sorted(int(record["payload"]) for record in records) == list(range(count)), f"{count} messages became {len(records)} records"


def wait_delivered(site, name, count):
    wait_until(f"{name} has delivered {count}", 2 * WITHIN_S, lambda: site.status(name)["delivered"] >= count, every=0.2)


@contextlib.contextmanager
def sink(site, name, *options):
    site.sink("add", name, "--filter", f"{name}/#", *options)
    try:
        yield
    finally:
        site.sink("remove", name)


def check_mock(site, name, kafka, count):
    wait_delivered(site, name, count)
    wait_until("kcat has read the records", WITHIN_S, lambda: len({record["payload"] for record in kafka.records}) >= count)
    check_once_and_in_order(kafka.records, count)


@pytest.mark.long
def test_kafka_with_a_quota_gets_each_message_once(site):
    with MockCluster() as kafka, StrictGate("127.0.0.1", kafka.port) as gate, sink(site, "quota", "--url", gate.url, "--compression", "lz4"):
        gate.quota = 5000
        site.sink("pause", "quota")
        publish_numbers(site, "quota", 30_000)
        began = time.monotonic()
        site.sink("resume", "quota")
        check_mock(site, "quota", kafka, 30_000)
        assert gate.early == 0, f"{gate.early} requests came before their throttle time had passed"
        print(f"30,000 records in {time.monotonic() - began:.1f} s")


def test_a_failing_kafka_partition_repeats_nothing(site):
    with MockCluster() as kafka, StrictGate("127.0.0.1", kafka.port) as gate, sink(site, "failing", "--url", gate.url, "--compression", "gzip"):
        gate.leaderless = 1
        site.sink("pause", "failing")
        publish_numbers(site, "failing", 1000)
        site.sink("resume", "failing")
        wait_until("the sink retries", WITHIN_S, lambda: gate.refusals >= 12)
        assert "NotLeader" in site.status("failing")["last_error"], "the error is not shown"
        gate.leaderless = None
        check_mock(site, "failing", kafka, 1000)


@pytest.mark.long
def test_a_message_above_the_limit_of_event_hubs_becomes_a_dead_letter(site):
    with MockCluster() as kafka, StrictGate("127.0.0.1", kafka.port) as gate, sink(site, "hubs", "--url", gate.url):
        gate.request_bytes_max = 1_046_528
        for payload in (b"0", b"x" * 1_047_000, b"1"):
            site.publish("hubs/a", payload)
        # Messages of other topics must show that Kafka works, and it takes over a minute to rule out a rate limit.
        for number in range(2, 200):
            site.publish(f"hubs/{number}", b"%d" % number)
        wait_until("a dead letter", 4 * WITHIN_S, lambda: site.status("hubs")["dead_letters"], every=1)
        check_mock(site, "hubs", kafka, 200)
        status = site.status("hubs")
        assert status["dead_letters"] == 1 and "1,046,528" in status["last_error"], f"wrong status: {status}"


@pytest.fixture(scope="module")
def tansu():
    """Builds a second Kafka server, which takes ten minutes."""
    command = ["cargo", "install", "--quiet", "--locked", "--debug", "--root", CACHE / "tansu", "--features", "dynostore", "tansu@0.6.0"]
    programs.run(command, 3600, variables={"CARGO_PROFILE_DEV_DEBUG": "0", "CARGO_TARGET_DIR": str(CACHE / "tansu/target")})
    return CACHE / "tansu/bin/tansu"


@pytest.mark.timeout(4800)
@pytest.mark.long
def test_tansu_gets_each_message_with_each_compression(site, tansu):
    # Debian's librdkafka misreads tansu's list of versions.
    libraries = programs.from_conda("librdkafka", "librdkafka=2.14") / "lib"
    for compression in ("none", "gzip", "lz4"):
        with servers.tansu(tansu, site.home, TOPIC) as port, sink(site, "tansu", "--url", f"kafka://127.0.0.1:{port}/{TOPIC}", "--compression", compression):
            publish_numbers(site, "tansu", 5000)
            wait_delivered(site, "tansu", 5000)
            command = ["kcat", "-b", f"127.0.0.1:{port}", "-C", "-t", TOPIC, "-o", "beginning", "-e", "-J", "-X", "check.crcs=true"]
            records = programs.output(command, 60, variables={"LD_LIBRARY_PATH": str(libraries)})
            check_once_and_in_order([json.loads(line) for line in records.splitlines()], 5000)


def test_a_404_raises_an_alarm_which_ends_by_itself(site):
    answers, bodies = [200], []

    def take(body):
        status = answers[-1]
        bodies.extend([body] * (status == 200 and body != b"[]"))
        return status

    def signs():
        return [site.node.api.metric("magpie_sink_paused", sink="deploy") == 1, any("Sink deploy is refused" in it["text"] for it in site.node.api.alarms())]

    with webhook.receiving(take) as url, sink(site, "deploy", "--url", url):
        answers.append(404)
        site.publish("deploy/a", b"x")
        wait_until("the metric and the alarm are on", WITHIN_S, lambda: all(signs()), every=0.2)
        answers.append(200)
        wait_until("they are off", WITHIN_S, lambda: not any(signs()), every=0.2)
        wait_delivered(site, "deploy", 1)
        assert len(bodies) == 1, f"{len(bodies)} events"


def test_stock_express_parses_the_events(site):
    with servers.express(site.home) as (url, log), sink(site, "express", "--url", url, "--content-type", "json"):
        message_id = site.publish("express/a", b'{"n": 1}')
        wait_delivered(site, "express", 1)
        event = json.loads(log.read_text().splitlines()[-1])
        assert (event.get("id"), event.get("data")) == (message_id, {"n": 1}), f"Express has parsed {event}"


def test_a_certificate_from_a_plain_openssl_req_is_explained(site):
    """The remedy in the error must work."""
    for remedy in ((), ("-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=DNS:localhost")):
        pem, key = site.home / "plain.pem", site.home / "plain.key"
        command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost", "-keyout", key, "-out", pem, *remedy]
        programs.run(command, 60)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(pem, key)
        with servers.https_receiver(tls) as (url, _):
            add = ("add", "plain", "--filter", "plain", "--url", url.replace("127.0.0.1", "localhost"), "--receiver-ca", pem)
            if remedy:
                site.sink(*add)
                site.sink("remove", "plain")
            else:
                site.refused("-addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:HOST`, and set --receiver-ca", *add)


def test_messages_of_qos_0_are_counted(site):
    with webhook.receiving(lambda _: 200) as url, sink(site, "skips", "--url", url):
        for topic in ("skips/a", "other", "skips/b"):
            site.client.send(topic, b"x", 0)
        site.publish("skips/c", b"x")
        wait_delivered(site, "skips", 1)
        assert site.status("skips")["skipped"] == 2 and "skips has skipped 2 matching messages" in site.sink("list"), site.sink("list")
