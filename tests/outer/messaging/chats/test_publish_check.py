"""The check before publish, against a real HTTP service: idempotency keys, bad answers, a flood, and a node without the setting."""

import json

import pytest

import packets
from kit.chats import device
from kit.cluster import Cluster
from messaging.chats.moderator import TOKEN, Moderator
from report import wait_until

pytestmark = pytest.mark.default


def payloads(cluster: Cluster, topic: str) -> list[str]:
    return [it["payload"] for it in cluster.nodes[0].api.messages(topic)["messages"]]


def test_a_retry_with_a_key_gets_its_first_answer_whatever_the_service_says(cluster: Cluster, moderator: Moderator) -> None:
    topic, key = "chat/checked/keys", packets.user_property("magpie-key", "k")
    moderator.answers = [{"result": "allow", "payload": "1"}, {"result": "allow", "payload": "2"}, {"result": "deny"}, {"result": "allow", "payload": "1"}]
    answers = []
    for node in cluster.nodes:
        phone = device(node, "ann", version=5, properties=packets.user_property("magpie-want", "id"))
        answers.append(phone.publish(topic, b"\xff", key))
    assert answers == [answers[0]] * 3 and "magpie-id" in answers[0].user_properties(), f"the retries got {answers}"
    assert phone.publish(topic, b"another", key).code == 0x83
    cluster.nodes[0].api.publish(topic, "unchecked")
    assert payloads(cluster, topic) == ["unchecked", "1"]
    expected = {"topic": topic, "payload_base64": "/w==", "qos": 1, "retain": False, "client_id": "ann", "username": "ann",
                "user_properties": [["magpie-key", "k"]], "authorization": f"Bearer {TOKEN}"}
    assert ({name: moderator.requests[0][name] for name in expected}, len(moderator.requests)) == (expected, 4)


def test_a_malformed_or_huge_answer_refuses_the_message(cluster: Cluster, moderator: Moderator) -> None:
    topic, phone = "chat/checked/bad", device(cluster.nodes[0], "ben", version=5)
    bad = ["allow", {"result": "maybe"}, {"result": "allow", "payload": "x" * (8 << 20)}]
    moderator.answers = [*bad, {"result": "deny", "reason": "no links"}, {"result": "allow", "payload": "가" * 200_000}]
    assert [phone.publish(topic, b"x").code for _ in bad] == [0x83] * len(bad)
    denied = phone.publish(topic, b"x")
    assert (denied.code, denied.reason(), denied.user_properties()) == (0x87, "no links", {"magpie-final": "true"})
    assert payloads(cluster, topic) == []
    assert phone.publish(topic, b"x").code < 0x80, "a large replacement is refused"
    wait_until("an alarm", 30, lambda: "publish_check" in json.dumps(cluster.nodes[0].api.get("/alarms")), every=0.5)


def test_a_waiting_message_is_dropped_when_its_user_is_erased(cluster: Cluster, moderator: Moderator) -> None:
    """The client has disconnected, and its last message waits for the verdict."""
    node, topic, asked = cluster.nodes[0], "chat/checked/erased", len(moderator.requests)
    moderator.answers = [{"result": "allow"}]
    moderator.may_answer.clear()
    phone = device(node, "fay")
    phone.send(packets.publish(topic, b"x", 1, version=4) + b"\xe0\0")
    wait_until("the service is asked", 20, lambda: len(moderator.requests) > asked)
    node.api.call("DELETE", "/users/fay/data?messages=true")
    moderator.may_answer.set()
    wait_until("the service answers", 20, lambda: not moderator.answers)
    # The connection of the same client waits for the earlier one.
    device(node, "fay")
    assert payloads(cluster, topic) == []


def test_a_silent_service_pauses_a_flood_and_closes_an_mqtt_3_connection(cluster: Cluster, moderator: Moderator) -> None:
    node, topic = cluster.nodes[1], "chat/checked/flood"
    moderator.answers = []
    flooder = device(node, "cay")
    # The node must not read 60 MB that it cannot check, so the write times out.
    with pytest.raises(packets.Closed):
        flooder.send(packets.publish(topic, b"x" * 100, version=4) * 500_000, seconds=2)
    pending = node.api.metric("magpie_publish_checks_pending")
    assert 0 < pending < 1000, f"{pending} checks wait"
    assert device(node, "dan", version=5).publish("chat/unchecked", b"x").code < 0x80, "another topic is refused"
    old = device(node, "eve")
    old.send(packets.publish(topic, b"x", 1, version=4))
    closed_after, received = old.until_closed(30)
    assert (closed_after is not None, received, payloads(cluster, topic)) == (True, [], [])
    flooder.close()
    print(f"{pending:.0f} checks waited")


def test_a_node_without_the_check_raises_an_alarm_and_is_not_ready(cluster: Cluster) -> None:
    def is_alarmed() -> bool:
        return "The setting publish_check.url is" in json.dumps(cluster.nodes[0].api.get("/alarms"))

    assert not is_alarmed(), "equal settings raise the alarm"
    node = cluster.nodes[2]
    node.stop()
    node.defaults = {name: value for name, value in node.defaults.items() if "PUBLISH_CHECK" not in name}
    node.start()
    wait_until("an alarm", 60, is_alarmed, every=0.5)
    wait_until("it is not ready", 60, lambda: "has no publish_check.url" in node.readiness()[1])
    cluster.nodes[0].api.call("POST", "/settings", {"set": {"publish_check.filters": []}})
    wait_until("it is ready", 60, lambda: node.readiness()[0] == 200)
