"""What receivers get from one healthy node, judged by libraries that we did not write."""

import contextlib
import json
import time

import pytest
from cloudevents.core.bindings.http import HTTPMessage, from_http_event
from standardwebhooks import Webhook, WebhookVerificationError

from clients import Paho
from kit import programs
from report import wait_until
from storage.sinks.kafka import PASSWORD, TOPIC, USER, KafkaGate, MockCluster
from storage.sinks.operator_commands import LOGIN, WITHIN_S, new_secret
from storage.sinks.postgres import ExampleReceiver, Postgres
from storage.sinks.servers import https_receiver

pytestmark = pytest.mark.interfaces


def is_signed(request, secret):
    try:
        Webhook(secret).verify(request[1], request[0])
    except WebhookVerificationError:
        return False
    return True


def test_cloud_events_over_https_are_signed(site):
    secret, topic, pairs = new_secret(), 'web/"ü" <b>', [("a", "1"), ("a", "2")]
    payloads = [(b'{"n": 12345678901234567890123}', {"n": 12345678901234567890123}), ("grüße\n".encode(), "grüße\n"), (b"\0\xff", b"\0\xff"), (b"", "")]
    with https_receiver(site.tls) as (url, requests):
        add = ("add", "web", "--filter", "web/#", "--url", url, "--secret-file", site.file("web.secret", secret),
               "--header-file", site.file("web.headers", "Authorization: Bearer hunter2"))
        site.refused("certificate", *add)
        site.sink(*add, "--receiver-ca", site.ca)
        began = time.time()
        ids = [site.publish(topic, payload, UserProperty=pairs, ContentType="x/y") for payload, _ in payloads]
        wait_until("all events arrive", WITHIN_S, lambda: len(requests) >= len(ids))
        for (headers, body), message_id, (_, data) in zip(requests, ids, payloads, strict=True):
            assert is_signed((headers, body), secret) and not is_signed((headers, body + b" "), secret), f"wrong signature: {headers}"
            assert (headers["authorization"], headers["webhook-id"]) == ("Bearer hunter2", message_id), f"wrong headers: {headers}"
            event = from_http_event(HTTPMessage(headers, body))
            found = event.get_id(), event.get_subject(), event.get_data(), event.get_extension("sender"), event.get_extension("mqttcontenttype")
            assert found == (message_id, topic, data, "ann", "x/y"), f"wrong event: {body}"
            assert event.get_extension("clientid") == "phone", f"wrong client id: {body}"
            assert json.loads(event.get_extension("userproperties")) == [list(pair) for pair in pairs], f"wrong user properties: {body}"
            assert began - 1 <= event.get_time().timestamp() <= time.time(), f"wrong time: {body}"
        site.check_hidden(secret.removeprefix("whsec_"), "hunter2")
        site.sink("remove", "web")


def test_a_rotation_has_two_signatures(site):
    old, new = new_secret(), new_secret()
    with https_receiver(site.tls) as (url, requests):
        site.sink("add", "rotated", "--filter", "rotated", "--url", url, "--receiver-ca", site.ca)
        for secrets in ([old], [new, old], [new]):
            site.sink("set", "rotated", "--secret-file", site.file("rotated.secret", *secrets))
            message_id = site.publish("rotated", b"x")
            wait_until("the event arrives", WITHIN_S, lambda wanted=message_id: requests and requests[-1][0]["webhook-id"] == wanted)
            valid = [secret for secret in (new, old) if is_signed(requests[-1], secret)]
            assert valid == secrets, f"{len(valid)} valid signatures with {len(secrets)} secrets"
        site.sink("remove", "rotated")


def test_the_example_receiver_stores_and_removes_rows_and_a_rejected_message_becomes_a_dead_letter(site):
    secret_file = site.file("example.secret", new_secret())
    with Postgres() as postgres, ExampleReceiver(postgres, secret_file) as receiver:
        add = ("add", "archive", "--filter", "chat/#", "--url", f"http://127.0.0.1:{receiver.port}/events")
        site.refused("401", *add, "--secret-file", site.file("wrong.secret", new_secret()))
        site.sink(*add, "--secret-file", secret_file)
        assert not postgres.query("SELECT id FROM messages"), "the probe was stored"
        ids = [site.publish("chat/'", b"single", UserProperty=("k", "v"))]
        wait_until("the row arrives", WITHIN_S, lambda: postgres.query("SELECT id FROM messages"))

        # One batch with a message that PostgreSQL cannot store.
        site.sink("pause", "archive")
        site.sink("set", "archive", "--batch", 100)
        poison = rb'{"a": "\u0000"}'
        ids += [site.publish("chat/'", payload) for payload in (b'{"n": 0.12345678901234567890123}', poison, b"\0\xff")]
        with contextlib.closing(Paho(site.node.mqtt, 5, user=LOGIN)) as watcher:
            assert watcher.subscribe(("$events/dead-letters/archive", 1)) == [1], "the subscription was refused"
            site.sink("resume", "archive")
            (dead,) = watcher.take(1)
        details = dict(dead.properties.UserProperty)
        assert (dead.payload, details["magpie-original-id"]) == (poison, ids[2]) and "422" in details["magpie-reason"], f"wrong dead letter: {details}"
        wait_until("the other rows arrive", WITHIN_S, lambda: len(postgres.query("SELECT id FROM messages")) >= 3)
        rows = postgres.query("SELECT id, topic, sender, user_properties, data::text, data_binary FROM messages ORDER BY arrival")
        expected = [
            (ids[0], "chat/'", "ann", [["k", "v"]], '"single"', None),
            (ids[1], "chat/'", "ann", None, '{"n": 0.12345678901234567890123}', None),
            (ids[3], "chat/'", "ann", None, None, b"\0\xff"),
        ]
        assert rows == expected, f"wrong rows: {rows}"
        example_removals(site, postgres, receiver)
        site.sink("remove", "archive")


def example_removals(site, postgres, receiver):
    def expect(*texts):
        query = "SELECT data FROM messages WHERE topic = 'chat/r' ORDER BY id"
        wait_until(f"the table has {texts}", WITHIN_S, lambda: postgres.query(query) == [(it,) for it in texts])

    def publish(payload, sender="ben", **fields):
        return site.node.api.publish("chat/r", payload, sender=sender, **fields)

    site.node.ctl("history", "set", "chat/r", "--for", "1h", "--edit-within", "1h", "--announce-erasures")
    deleted, erased = publish("deleted"), publish("erased")
    publish("edit", edits=deleted)
    publish("by eve", "\u00e8\tve")
    kept = publish("kept")
    expect("deleted", "erased", "edit", "by eve", "kept")
    publish(r'{"a": "\u0000"}', deletes=deleted)
    expect("erased", "by eve", "kept")
    site.node.ctl("erasure", "message", "chat/r", erased)
    expect("by eve", "kept")
    site.node.ctl("user", "erase", "\u00e8\tve", "--messages", "--yes")
    publish("later", "\u00e8\tve")
    expect("kept", "later")
    site.node.ctl("erasure", "topic", "chat/r", "--yes")
    publish("last")
    expect("last")
    receiver.post({"id": kept, "time": "2026-01-01T00:00:00Z", "subject": "chat/r", "qos": 1, "data": "a late retry"})
    expect("last")
    publish("fleeting", expiry_s=5)
    expect("last", "fleeting")
    expect("last")
    site.node.ctl("history", "remove", "chat/r", "--yes")


def kcat_produce(port, lines, *settings):
    command = ["kcat", "-b", f"127.0.0.1:{port}", "-P", "-t", TOPIC, "-K", "|", "-X", "message.timeout.ms=20000"]
    programs.run([*command, *(f"-X{setting}" for setting in settings)], 60, stdin="\n".join(lines))


def test_kafka_gets_keys_partitions_and_headers(site):
    topics = [f"records/{'ü' * (number % 3)}{7 ** number}" for number in range(24)]
    with MockCluster() as kafka:
        site.refused("no topic absent", "add", "records", "--filter", "records/#", "--url", f"kafka://127.0.0.1:{kafka.port}/absent")
        site.sink("add", "records", "--filter", "records/#", "--url", f"kafka://127.0.0.1:{kafka.port}/{TOPIC}")
        ids = {topic: site.publish(topic, b"ours", UserProperty=("k", "v"), ContentType="x/y") for topic in topics}
        kcat_produce(kafka.port, [f"{topic}|theirs" for topic in topics], "partitioner=murmur2_random")
        wait_until("all records arrive", WITHIN_S, lambda: len(kafka.records) >= 2 * len(topics))
        ours, theirs = ({record["key"]: record for record in kafka.records if record["payload"] == payload} for payload in ("ours", "theirs"))
        for topic, record in ours.items():
            expected = {"magpie-id": ids[topic], "magpie-time": str(record["ts"]), "magpie-sender": "ann", "magpie-client-id": "phone",
                        "magpie-qos": "1", "content-type": "x/y", "k": "v"}
            assert record["headers"] == expected, f"wrong headers: {record}"
            assert record["partition"] == theirs[topic]["partition"], f"librdkafka's murmur2 chooses another partition for {topic}"
        assert len(ours) == len(topics) and len({record["partition"] for record in ours.values()}) > 1, f"wrong keys or partitions: {ours}"
        site.sink("remove", "records")


def test_kafka_works_with_tls_and_sasl(site):
    with MockCluster() as kafka:
        for mechanism in ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512"):
            with KafkaGate("127.0.0.1", kafka.port, site.tls, mechanism) as gate:
                add = ("add", "secure", "--filter", "secure", "--url", gate.url)
                sasl = ("--sasl", mechanism.lower(), "--sasl-user", USER, "--sasl-password-file")
                site.refused("TLS or SASL", *add, "--receiver-ca", site.ca)
                site.refused("certificate", *add, "--tls", *sasl, site.file("sasl", PASSWORD))
                site.refused("password", *add, "--receiver-ca", site.ca, *sasl, site.file("sasl", "wrong"))
                site.sink(*add, "--receiver-ca", site.ca, *sasl, site.file("sasl", PASSWORD))
                message_id = site.publish("secure", b"x")
                wait_until("the record arrives", WITHIN_S, lambda wanted=message_id: any(one["headers"].get("magpie-id") == wanted for one in kafka.records))
                site.check_hidden(PASSWORD)
                site.sink("remove", "secure")
                # The gate is ours, so check its framing with librdkafka. Debian's version repeats its nonce in SCRAM, which scramp refuses.
                if mechanism == "PLAIN":
                    kcat_produce(gate.port, ["control|x"], "security.protocol=sasl_ssl", f"ssl.ca.location={site.ca}", "sasl.mechanisms=PLAIN",
                                 f"sasl.username={USER}", f"sasl.password={PASSWORD}")
