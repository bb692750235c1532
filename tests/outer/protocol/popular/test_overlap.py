"""Overlapping subscriptions: a client gets one copy of a message, or one per subscription if several have Subscription Identifiers."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from clients import ANSWER_S, Paho, properties
from protocol.popular.marker import END, before_end
from protocol.popular.programs import mqttjs, node_red, outputs

pytestmark = pytest.mark.default


def test_both_inputs_of_node_red_pass_a_message_on(ports: Sequence[int], tmp_path: Path) -> None:
    """Node-RED drops a message whose identifier is not the input's own, and a list of identifiers never is."""
    inputs = ("in/#", "in/button")
    with closing(Paho(ports[1], 5)) as button:
        # Each input receives the retained message as soon as it is subscribed.
        button.publish("in/button", b"subscribed", 1, retain=True)
        with node_red(tmp_path, ports[0], inputs) as flow:
            flow.wait_until("Node-RED subscribes", lambda: all(outputs(flow, it) for it in inputs))
            for qos in (0, 1, 2):
                payload = f"pressed at QoS {qos}"
                button.publish("in/button", payload, qos)
                flow.wait_until(f"both inputs pass on {payload!r}", lambda payload=payload: all(payload in outputs(flow, it) for it in inputs), ANSWER_S)
            button.publish("in/button", END, 2)
            flow.wait_until("both inputs pass on the last message", lambda: all(END.decode() in outputs(flow, it) for it in inputs), ANSWER_S)
            expected = ["subscribed", "pressed at QoS 0", "pressed at QoS 1", "pressed at QoS 2", END.decode()]
            for name in inputs:
                assert outputs(flow, name) == expected, f"{name} passed on {outputs(flow, name)}"


def publish(port: int, topic: str, qos: int) -> None:
    """Publishes one message and the end marker."""
    with closing(Paho(port, 5)) as publisher:
        publisher.publish(topic, b"message", qos)
        publisher.publish(topic, END, qos)


def check_copies(subscriber: Paho, expected: list[list[int]]) -> None:
    """Compares the Subscription Identifiers of each copy. Copies may come in any order."""
    copies = sorted(getattr(message.properties, "SubscriptionIdentifier", []) for message in before_end(subscriber))
    assert copies == expected, f"copies with the identifiers {copies} instead of {expected}"


def subscribe_like_home_assistant(client: Paho, root: str) -> None:
    """Home Assistant tells its overlapping subscriptions apart by their identifiers, and must see each identifier once."""
    client.subscribe((f"{root}/lamp/status", 1), (f"{root}/door/status", 1), subscription_id=1)
    client.subscribe((f"{root}/+/status", 1), subscription_id=2)
    client.subscribe((f"{root}/#", 1), subscription_id=3)


def test_paho_gets_one_copy_per_identifier(ports: Sequence[int]) -> None:
    with closing(Paho(ports[0], 5)) as subscriber:
        subscribe_like_home_assistant(subscriber, "home")
        publish(ports[1], "home/lamp/status", 1)
        check_copies(subscriber, [[1], [2], [3]])


def test_paho_gets_one_copy_per_identifier_of_a_queued_message(ports: Sequence[int]) -> None:
    persistent = properties("CONNECT", SessionExpiryInterval=600)
    with closing(Paho(ports[0], 5, "offline-home", connect_properties=persistent)) as subscriber:
        subscribe_like_home_assistant(subscriber, "cabin")
    publish(ports[1], "cabin/lamp/status", 1)
    with closing(Paho(ports[2], 5, "offline-home", connect_properties=persistent, clean=False)) as subscriber:
        check_copies(subscriber, [[1], [2], [3]])


def test_mqttjs_gets_one_copy_per_identifier(ports: Sequence[int]) -> None:
    copies = mqttjs("overlap", subscriberPort=ports[2], publisherPort=ports[0], topic="js/button", subscriptions=[["js/#", 1], ["js/button", 2]])
    assert sorted(copies) == [[1], [2]], f"copies with the identifiers {copies}"


def test_paho_gets_one_copy_with_one_identifier_or_none(ports: Sequence[int]) -> None:
    for version, identifier in ((4, None), (5, None), (5, 7)):
        root = f"single-{version}-{identifier}"
        with closing(Paho(ports[0], version)) as subscriber:
            subscriber.subscribe((f"{root}/#", 1), subscription_id=identifier)
            subscriber.subscribe((f"{root}/+/status", 1), (f"{root}/lamp/status", 1))
            publish(ports[1], f"{root}/lamp/status", 1)
            check_copies(subscriber, [[identifier] if identifier else []])


def test_mqttjs_gets_one_copy_without_identifiers(ports: Sequence[int]) -> None:
    subscriptions = [["plain/#", None], ["plain/button", None]]
    copies = mqttjs("overlap", subscriberPort=ports[2], publisherPort=ports[0], topic="plain/button", subscriptions=subscriptions)
    assert copies == [[]], f"copies with the identifiers {copies}"
