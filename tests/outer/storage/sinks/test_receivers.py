"""The everyday behavior of receivers: quotas, failing partitions, size limits, deployments, and certificates made in a hurry."""

import collections
import contextlib
import json
import os
import ssl
import subprocess
import time

import servers
from formats import WITHIN_S, https_receiver
from kafka import TOPIC, MockCluster, StrictGate

from kit import webhook
from nodes import http
from report import check, wait_until


def publish_numbers(site, prefix, count):
    """The numbers below `count`, over 16 topics."""
    for topic in range(16):
        command = ["mosquitto_pub", "-h", "127.0.0.1", "-p", str(site.node.mqtt), "-q", "1", "-t", f"{prefix}/{topic}", "-l"]
        subprocess.run(command, input="".join(f"{number}\n" for number in range(topic, count, 16)), text=True, timeout=60, check=True)


def check_once_and_in_order(records, count):
    by_key = collections.defaultdict(list)
    for record in records:
        by_key[record["key"]].append(int(record["payload"]))
    check(all(numbers == sorted(numbers) for numbers in by_key.values()), "the records of a topic are out of order")
    check(sorted(int(record["payload"]) for record in records) == list(range(count)), f"{count} messages became {len(records)} records")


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


def quota(site):
    with MockCluster() as kafka, StrictGate("127.0.0.1", kafka.port) as gate, sink(site, "quota", "--url", gate.url, "--compression", "lz4"):
        gate.quota = 5000
        site.sink("pause", "quota")
        publish_numbers(site, "quota", 30_000)
        began = time.monotonic()
        site.sink("resume", "quota")
        check_mock(site, "quota", kafka, 30_000)
        check(gate.early == 0, f"{gate.early} requests came before their throttle time had passed")
        return f"30,000 records in {time.monotonic() - began:.1f} s"


def failing_partition(site):
    with MockCluster() as kafka, StrictGate("127.0.0.1", kafka.port) as gate, sink(site, "failing", "--url", gate.url, "--compression", "gzip"):
        gate.leaderless = 1
        site.sink("pause", "failing")
        publish_numbers(site, "failing", 1000)
        site.sink("resume", "failing")
        wait_until("the sink retries", WITHIN_S, lambda: gate.refusals >= 12)
        check("NotLeader" in site.status("failing")["last_error"], "the error is not shown")
        gate.leaderless = None
        check_mock(site, "failing", kafka, 1000)


def event_hubs(site):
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
        check(status["dead_letters"] == 1 and "1,046,528" in status["last_error"], f"wrong status: {status}")


def second_kafka_server(site):
    for compression in ("none", "gzip", "lz4"):
        with servers.tansu(site.home, TOPIC) as port, sink(site, "tansu", "--url", f"kafka://127.0.0.1:{port}/{TOPIC}", "--compression", compression):
            publish_numbers(site, "tansu", 5000)
            wait_delivered(site, "tansu", 5000)
            # Debian's librdkafka misreads tansu's list of versions, so `.ci/run` provides a newer one.
            command = ["kcat", "-b", f"127.0.0.1:{port}", "-C", "-t", TOPIC, "-o", "beginning", "-e", "-J", "-X", "check.crcs=true"]
            environment = {**os.environ, "LD_LIBRARY_PATH": os.environ.get("LIBRDKAFKA_DIR", "")}
            done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=60, check=False)
            check(done.returncode == 0, f"kcat: {done.stderr}")
            check_once_and_in_order([json.loads(line) for line in done.stdout.splitlines()], 5000)


def deployment(site):
    answers, bodies = [200], []

    def take(body):
        status = answers[-1]
        bodies.extend([body] * (status == 200 and body != b"[]"))
        return status

    def signs():
        metrics = http(site.node.http, "/metrics", token=site.node.token)[1]
        return ['magpie_sink_paused{sink="deploy"} 1' in metrics, "Sink deploy is refused" in http(site.node.http, "/api/v1/alarms", token=site.node.token)[1]]

    with webhook.receiving(take) as url, sink(site, "deploy", "--url", url):
        answers.append(404)
        site.publish("deploy/a", b"x")
        wait_until("the metric and the alarm are on", WITHIN_S, lambda: all(signs()), every=0.2)
        answers.append(200)
        wait_until("they are off", WITHIN_S, lambda: not any(signs()), every=0.2)
        wait_delivered(site, "deploy", 1)
        check(len(bodies) == 1, f"{len(bodies)} events")


def stock_express(site):
    with servers.express(site.home) as (url, log), sink(site, "express", "--url", url, "--content-type", "json"):
        message_id = site.publish("express/a", b'{"n": 1}')
        wait_delivered(site, "express", 1)
        event = json.loads(log.read_text().splitlines()[-1])
        check((event.get("id"), event.get("data")) == (message_id, {"n": 1}), f"Express has parsed {event}")


def plain_openssl_certificate(site):
    """The remedy in the error must work."""
    for remedy in ((), ("-addext", "basicConstraints=CA:FALSE", "-addext", "subjectAltName=DNS:localhost")):
        pem, key = site.home / "plain.pem", site.home / "plain.key"
        command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=localhost", "-keyout", key, "-out", pem, *remedy]
        subprocess.run(command, capture_output=True, timeout=60, check=True)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(pem, key)
        with https_receiver(tls) as (url, _):
            add = ("add", "plain", "--filter", "plain", "--url", url.replace("127.0.0.1", "localhost"), "--receiver-ca", pem)
            if remedy:
                site.sink(*add)
                site.sink("remove", "plain")
            else:
                site.refused("-addext basicConstraints=CA:FALSE -addext subjectAltName=DNS:HOST`, and set --receiver-ca", *add)


def skipped_messages(site):
    with webhook.receiving(lambda _: 200) as url, sink(site, "skips", "--url", url):
        for topic in ("skips/a", "other", "skips/b"):
            site.client.send(topic, b"x", 0)
        site.publish("skips/c", b"x")
        wait_delivered(site, "skips", 1)
        check(site.status("skips")["skipped"] == 2 and "skips has skipped 2 matching messages" in site.sink("list"), site.sink("list"))


CASES = {
    "receiver: a failing Kafka partition repeats nothing": failing_partition,
    "receiver: 404 raises an alarm, which ends by itself": deployment,
    "receiver: stock Express parses the events": stock_express,
    "receiver: a certificate from a plain openssl req is explained": plain_openssl_certificate,
    "receiver: QoS 0 messages are counted": skipped_messages,
}
LONG_CASES = {
    "receiver: Kafka with a quota gets each message once": quota,
    "receiver: a message above the limit of Event Hubs becomes a dead letter": event_hubs,
    "receiver: tansu, with each compression": second_kafka_server,
}
