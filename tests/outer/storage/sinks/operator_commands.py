"""`magpie ctl sink`, as an operator runs it."""

import base64
import json
import os
import ssl
import time

from clients import Paho, properties
from doors import make_certificate
from report import check

WITHIN_S = 30
LOGIN = ("ann", "ann's password")


class Operator:
    def __init__(self, cluster):
        self.node, self.home = cluster.nodes[0], cluster.home

    def sink(self, *arguments):
        return self.node.ctl("sink", *arguments).stdout

    def refused(self, expected, *arguments):
        done = self.node.ctl("sink", *arguments, code=None)
        check(done.returncode != 0 and expected in done.stderr, f"ctl sink {arguments[0]} did not fail with {expected!r}: {done.stdout}{done.stderr}")

    def status(self, name):
        """Retries, because the list is unavailable during an election of the control group."""
        deadline = time.monotonic() + 30
        while (done := self.node.ctl("sink", "list", "--json", code=None)).returncode != 0:
            check(time.monotonic() < deadline, f"ctl sink list: {done.stderr}")
            time.sleep(0.2)
        return next(sink for sink in json.loads(done.stdout)["sinks"] if sink["name"] == name)

    def file(self, name, *lines):
        (self.home / name).write_text("".join(f"{line}\n" for line in lines))
        return self.home / name


class Site(Operator):
    """One node, a certificate for receivers, and an authenticated publisher that asks for message ids."""

    def __init__(self, cluster):
        super().__init__(cluster)
        self.ca = make_certificate(self.home)
        self.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.tls.load_cert_chain(self.home / "server.pem", self.home / "server.key")
        # Only a superuser reads dead letters without an ACL rule.
        self.node.ctl("user", "add", "ann", "--superuser", "--password-file", self.file("password", LOGIN[1]))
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


def new_secret():
    return "whsec_" + base64.b64encode(os.urandom(32)).decode()
