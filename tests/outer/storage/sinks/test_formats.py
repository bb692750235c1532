"""What receivers get from one healthy node, judged by libraries that we did not write."""

import contextlib
import http.server
import json
import ssl
import subprocess
import time

from cloudevents.core.bindings.http import HTTPMessage, from_http_event
from gate import spawn
from kafka import PASSWORD, TOPIC, USER, KafkaGate, MockCluster
from operator_commands import Operator, new_secret
from postgres import ExampleReceiver, Postgres
from standardwebhooks import Webhook, WebhookVerificationError

from clients import Paho, properties
from doors import make_certificate
from nodes import Cluster
from report import check, wait_until
from stored_features import api

WITHIN_S = 30
LOGIN = ("ann", "ann's password")


def run(suite, magpie, cases):
    if cases:
        with Cluster(magpie, count=1) as cluster, contextlib.closing(Site(magpie, cluster)) as site:
            for name, case in cases.items():
                suite.step(name, case, site)


class Site(Operator):
    """One node, a certificate for receivers, and an authenticated publisher that asks for message ids."""

    def __init__(self, magpie, cluster):
        super().__init__(magpie, cluster)
        self.ca = make_certificate(self.home)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(self.home / "server.pem", self.home / "server.key")
        # Only a superuser reads dead letters without an ACL rule.
        added = self.run("user", "add", "ann", "--superuser", "--password-file", self.file("password", LOGIN[1]))
        check(added.returncode == 0, added.stderr)
        self.client = Paho(self.node.mqtt, 5, "phone", user=LOGIN, connect_properties=properties("CONNECT", UserProperty=("magpie-want", "id")))

    def close(self):
        self.client.close()

    def publish(self, topic, payload, **values):
        """Returns the id that MQTT subscribers see."""
        self.client.subscribe((topic, 1))
        check(self.client.publish(topic, payload, 1, props=properties("PUBLISH", **values)) < 0x80, f"{topic} was refused")
        (message,) = self.client.take(1)
        return dict(message.properties.UserProperty)["magpie-id"]

    def check_hidden(self, *secrets):
        shown = self.sink("list") + self.sink("list", "--json") + self.node.log.read_text()
        check(not any(secret in shown for secret in secrets), "a secret is in the list of sinks or in the log")


@contextlib.contextmanager
def https_receiver(tls):
    """Yields its URL and the headers and bodies of its requests, without probes."""
    requests = []

    class Handler(http.server.BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"]))
            if body != b"[]":
                requests.append((dict(self.headers), body))
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        spawn(server.serve_forever, 0.05)
        try:
            yield f"https://127.0.0.1:{server.server_port}/hook", requests
        finally:
            server.shutdown()


def is_signed(request, secret):
    try:
        Webhook(secret).verify(request[1], request[0])
    except WebhookVerificationError:
        return False
    return True


def cloud_events(site):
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
            check(is_signed((headers, body), secret) and not is_signed((headers, body + b" "), secret), f"wrong signature: {headers}")
            check((headers["authorization"], headers["webhook-id"]) == ("Bearer hunter2", message_id), f"wrong headers: {headers}")
            event = from_http_event(HTTPMessage(headers, body))
            found = event.get_id(), event.get_subject(), event.get_data(), event.get_extension("sender"), event.get_extension("mqttcontenttype")
            check(found == (message_id, topic, data, "ann", "x/y"), f"wrong event: {body}")
            check(event.get_extension("clientid") == "phone", f"wrong client id: {body}")
            check(json.loads(event.get_extension("userproperties")) == [list(pair) for pair in pairs], f"wrong user properties: {body}")
            check(began - 1 <= event.get_time().timestamp() <= time.time(), f"wrong time: {body}")
        site.check_hidden(secret.removeprefix("whsec_"), "hunter2")
        site.sink("remove", "web")


def rotation(site):
    old, new = new_secret(), new_secret()
    with https_receiver(site.tls) as (url, requests):
        site.sink("add", "rotated", "--filter", "rotated", "--url", url, "--receiver-ca", site.ca)
        for secrets in ([old], [new, old], [new]):
            site.sink("set", "rotated", "--secret-file", site.file("rotated.secret", *secrets))
            message_id = site.publish("rotated", b"x")
            wait_until("the event arrives", WITHIN_S, lambda wanted=message_id: requests and requests[-1][0]["webhook-id"] == wanted)
            valid = [secret for secret in (new, old) if is_signed(requests[-1], secret)]
            check(valid == secrets, f"{len(valid)} valid signatures with {len(secrets)} secrets")
        site.sink("remove", "rotated")


def example_receiver(site):
    secret_file = site.file("example.secret", new_secret())
    with Postgres() as postgres, ExampleReceiver(postgres, secret_file) as receiver:
        add = ("add", "archive", "--filter", "chat/#", "--url", f"http://127.0.0.1:{receiver.port}/events")
        site.refused("401", *add, "--secret-file", site.file("wrong.secret", new_secret()))
        site.sink(*add, "--secret-file", secret_file)
        check(not postgres.query("SELECT id FROM messages"), "the probe was stored")
        ids = [site.publish("chat/'", b"single", UserProperty=("k", "v"))]
        wait_until("the row arrives", WITHIN_S, lambda: postgres.query("SELECT id FROM messages"))

        # One batch with a message that PostgreSQL cannot store.
        site.sink("pause", "archive")
        site.sink("set", "archive", "--batch", 100)
        poison = rb'{"a": "\u0000"}'
        ids += [site.publish("chat/'", payload) for payload in (b'{"n": 0.12345678901234567890123}', poison, b"\0\xff")]
        with contextlib.closing(Paho(site.node.mqtt, 5, user=LOGIN)) as watcher:
            check(watcher.subscribe(("$events/dead-letters/archive", 1)) == [1], "the subscription was refused")
            site.sink("resume", "archive")
            (dead,) = watcher.take(1)
        details = dict(dead.properties.UserProperty)
        check((dead.payload, details["magpie-original-id"]) == (poison, ids[2]) and "422" in details["magpie-reason"], f"wrong dead letter: {details}")
        wait_until("the other rows arrive", WITHIN_S, lambda: len(postgres.query("SELECT id FROM messages")) >= 3)
        rows = postgres.query("SELECT id, topic, sender, user_properties, data::text, data_binary FROM messages ORDER BY arrival")
        expected = [
            (ids[0], "chat/'", "ann", [["k", "v"]], '"single"', None),
            (ids[1], "chat/'", "ann", None, '{"n": 0.12345678901234567890123}', None),
            (ids[3], "chat/'", "ann", None, None, b"\0\xff"),
        ]
        check(rows == expected, f"wrong rows: {rows}")
        example_removals(site, postgres, receiver)
        site.sink("remove", "archive")


def example_removals(site, postgres, receiver):
    def ctl(*arguments):
        done = site.run(*arguments)
        check(done.returncode == 0, done.stderr)

    def expect(*texts):
        query = "SELECT data FROM messages WHERE topic = 'chat/r' ORDER BY id"
        wait_until(f"the table has {texts}", WITHIN_S, lambda: postgres.query(query) == [(it,) for it in texts])

    def publish(payload, sender="ben", **fields):
        return api(site.node, "POST", "/publish", {"topic": "chat/r", "payload": payload, "sender": sender, **fields})["id"]

    ctl("history", "set", "chat/r", "--for", "1h", "--edit-within", "1h", "--announce-erasures")
    deleted, erased = publish("deleted"), publish("erased")
    publish("edit", edits=deleted)
    publish("by eve", "\u00e8\tve")
    kept = publish("kept")
    expect("deleted", "erased", "edit", "by eve", "kept")
    publish(r'{"a": "\u0000"}', deletes=deleted)
    expect("erased", "by eve", "kept")
    ctl("erasure", "message", "chat/r", erased)
    expect("by eve", "kept")
    ctl("user", "erase", "\u00e8\tve", "--messages", "--yes")
    publish("later", "\u00e8\tve")
    expect("kept", "later")
    ctl("erasure", "topic", "chat/r", "--yes")
    publish("last")
    expect("last")
    receiver.post({"id": kept, "time": "2026-01-01T00:00:00Z", "subject": "chat/r", "qos": 1, "data": "a late retry"})
    expect("last")
    publish("fleeting", expiry_s=5)
    expect("last", "fleeting")
    expect("last")
    ctl("history", "remove", "chat/r", "--yes")


def kcat_produce(port, lines, *settings):
    command = ["kcat", "-b", f"127.0.0.1:{port}", "-P", "-t", TOPIC, "-K", "|", "-X", "message.timeout.ms=20000"]
    done = subprocess.run([*command, *(f"-X{setting}" for setting in settings)], input="\n".join(lines), capture_output=True, text=True, timeout=60, check=False)
    check(done.returncode == 0, f"kcat: {done.stderr}")


def kafka_records(site):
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
            check(record["headers"] == expected, f"wrong headers: {record}")
            check(record["partition"] == theirs[topic]["partition"], f"librdkafka's murmur2 chooses another partition for {topic}")
        check(len(ours) == len(topics) and len({record["partition"] for record in ours.values()}) > 1, f"wrong keys or partitions: {ours}")
        site.sink("remove", "records")


def kafka_security(site):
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


CASES = {
    "format: signed CloudEvents over HTTPS": cloud_events,
    "format: two signatures during a rotation": rotation,
    "format: the example receiver stores and removes rows, and a rejected message becomes a dead letter": example_receiver,
    "format: Kafka keys, partitions and headers": kafka_records,
    "format: Kafka with TLS and SASL": kafka_security,
}
