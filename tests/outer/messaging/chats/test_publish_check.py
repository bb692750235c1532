"""The check before publish, against a real HTTP service: idempotency keys, bad answers, a flood, and a node without the setting."""

import http.server
import json
import threading
import time
from typing import Any

from lists import same
from rig import call, device, send

import packets
from nodes import Cluster
from nodes import http as get
from report import check, wait_until

TOKEN = "of the moderator"
TIMEOUT_S = 4


class Service(http.server.ThreadingHTTPServer):
    """Gives the scripted answers in turn, and then none at all."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.answers: list[Any] = []
        self.requests: list[Any] = []
        self.may_answer = threading.Event()
        self.may_answer.set()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_: Any) -> None:
        """A node closes the connection on a huge answer."""


class Handler(http.server.BaseHTTPRequestHandler):
    server: Service

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append({**request, "authorization": self.headers["Authorization"]})
        if not self.server.answers:
            return time.sleep(TIMEOUT_S + 1)
        self.server.may_answer.wait()
        body = json.dumps(self.server.answers.pop(0)).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


def payloads(cluster: Cluster, topic: str) -> list[str]:
    return [it["payload"] for it in call(cluster.nodes[0], "GET", f"/messages/{topic.replace('/', '%2F')}")["messages"]]


def keys(cluster: Cluster, service: Service) -> None:
    topic, key = "chat/checked/keys", packets.user_property("magpie-key", "k")
    service.answers = [{"result": "allow", "payload": "1"}, {"result": "allow", "payload": "2"}, {"result": "deny"}, {"result": "allow", "payload": "1"}]
    answers = []
    for node in cluster.nodes:
        phone = device(node, "ann", version=5, properties=packets.user_property("magpie-want", "id"))
        answers.append(phone.publish(topic, b"\xff", key))
    check(answers == [answers[0]] * 3 and "magpie-id" in answers[0].user_properties(), f"the retries got {answers}")
    same(phone.publish(topic, b"another", key).code, 0x83)
    send(cluster.nodes[0], topic, "unchecked")
    same(payloads(cluster, topic), ["unchecked", "1"])
    expected = {"topic": topic, "payload_base64": "/w==", "qos": 1, "retain": False, "client_id": "ann", "username": "ann",
                "user_properties": [["magpie-key", "k"]], "authorization": f"Bearer {TOKEN}"}
    same(({name: service.requests[0][name] for name in expected}, len(service.requests)), (expected, 4))


def bad_answers(cluster: Cluster, service: Service) -> None:
    topic, phone = "chat/checked/bad", device(cluster.nodes[0], "ben", version=5)
    bad = ["allow", {"result": "maybe"}, {"result": "allow", "payload": "x" * (8 << 20)}]
    service.answers = [*bad, {"result": "deny", "reason": "no links"}, {"result": "allow", "payload": "가" * 200_000}]
    same([phone.publish(topic, b"x").code for _ in bad], [0x83] * len(bad))
    denied = phone.publish(topic, b"x")
    same((denied.code, denied.reason(), denied.user_properties()), (0x87, "no links", {"magpie-final": "true"}))
    same(payloads(cluster, topic), [])
    check(phone.publish(topic, b"x").code < 0x80, "a large replacement is refused")
    wait_until("an alarm", 30, lambda: "publish_check" in json.dumps(call(cluster.nodes[0], "GET", "/alarms")), every=0.5)


def erased_meanwhile(cluster: Cluster, service: Service) -> None:
    """The client has disconnected, and its last message waits for the verdict."""
    node, topic, asked = cluster.nodes[0], "chat/checked/erased", len(service.requests)
    service.answers = [{"result": "allow"}]
    service.may_answer.clear()
    phone = device(node, "fay")
    phone.send(packets.publish(topic, b"x", 1, version=4) + b"\xe0\0")
    wait_until("the service is asked", 20, lambda: len(service.requests) > asked)
    call(node, "DELETE", "/users/fay/data?messages=true")
    service.may_answer.set()
    wait_until("the service answers", 20, lambda: not service.answers)
    # The connection of the same client waits for the earlier one.
    device(node, "fay")
    same(payloads(cluster, topic), [])


def flood(cluster: Cluster, service: Service) -> str:
    node, topic = cluster.nodes[1], "chat/checked/flood"
    service.answers = []
    flooder = device(node, "cay")
    try:
        flooder.send(packets.publish(topic, b"x" * 100, version=4) * 500_000, seconds=2)
        check(False, "the node has read 60 MB that it could not check")
    except packets.Closed:
        metrics = get(node.http, "/metrics", token=node.token)[1].splitlines()
    pending = next(float(it.split()[1]) for it in metrics if it.startswith("magpie_publish_checks_pending"))
    check(0 < pending < 1000, f"{pending} checks wait")
    check(device(node, "dan", version=5).publish("chat/unchecked", b"x").code < 0x80, "another topic is refused")
    old = device(node, "eve")
    old.send(packets.publish(topic, b"x", 1, version=4))
    closed_after, received = old.until_closed(30)
    same((closed_after is not None, received, payloads(cluster, topic)), (True, [], []))
    flooder.close()
    return f"{pending:.0f} checks waited"


def unequal_settings(cluster: Cluster, _: Service) -> None:
    def is_alarmed() -> bool:
        return "The setting publish_check.url is" in json.dumps(call(cluster.nodes[0], "GET", "/alarms"))

    check(not is_alarmed(), "equal settings raise the alarm")
    node = cluster.nodes[2]
    node.stop()
    node.environment = {name: value for name, value in node.environment.items() if "PUBLISH_CHECK" not in name}
    node.start()
    wait_until("an alarm", 60, is_alarmed, every=0.5)
    wait_until("it is not ready", 60, lambda: "has no publish_check.url" in get(node.http, "/readyz")[1])
    call(cluster.nodes[0], "POST", "/settings", {"set": {"publish_check.filters": []}})
    wait_until("it is ready", 60, lambda: get(node.http, "/readyz")[0] == 200)


CASES = {
    "a retry with a key gets its first answer, whatever the service says": keys,
    "a malformed or huge answer refuses the message": bad_answers,
    "a message that waits is dropped when its user is erased": erased_meanwhile,
    "a silent service pauses a flood, and closes an MQTT 3 connection": flood,
    "a node without the check raises an alarm, and is not ready": unequal_settings,
}
