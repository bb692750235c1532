"""On a slow link, SUBACK and PUBACK do not wait behind a client's queued messages."""

from collections.abc import Sequence
from contextlib import closing

import pytest

from clients import ANSWER_S, Paho
from protocol.popular.link import Link
from protocol.popular.marker import END, before_end
from report import wait_until

pytestmark = pytest.mark.default

QUEUED = 300
PAYLOAD_BYTES = 2000
BYTES_PER_S = 16_000
# Mosquitto 2.0.11 sends 20 to 40 messages ahead after CONNACK.
AHEAD_MAX = 50


def messages_ahead(phone: Paho, witness: Paho, name: str) -> int:
    """Subscribes and publishes. Returns how many queued messages arrive before both are acknowledged; stops counting beyond the limit."""
    _, subscribe_id = phone.paho.subscribe(f"{name}/news", 1)
    publish_id = phone.send(f"{name}/sent", b"hello", 1)
    # The count starts when the broker has processed both, so that it does not depend on the speed of the machine.
    witness.take(1)
    start = len(phone.all)
    answers = {("subscribe", subscribe_id), ("publish", publish_id)}
    wait_until("SUBACK and PUBACK", 3 * ANSWER_S, lambda: answers <= phone.answers.keys() or len(phone.all) - start > AHEAD_MAX)
    return len(phone.all) - start


@pytest.mark.parametrize("after", [1, 40], ids=["after_connack", "later"])
def test_suback_and_puback_overtake_the_backlog(ports: Sequence[int], after: int) -> None:
    """An MQTT 3.1.1 client resumes its session, and subscribes and publishes when it has received `after` messages.

    The amount that is written ahead must not grow as the client acknowledges messages. In Mosquitto 2.0.11 it does.
    """
    name = f"phone-{after}"
    with closing(Paho(ports[0], 4, name, clean=False)) as phone:
        phone.subscribe((f"{name}/inbox", 1))
    with closing(Paho(ports[1], 4)) as witness:
        witness.subscribe((f"{name}/sent", 1))
        payloads = [str(number).encode().ljust(PAYLOAD_BYTES) for number in range(QUEUED)]
        for mid in [witness.send(f"{name}/inbox", payload, 1) for payload in [*payloads, END]]:
            witness.outcome(mid)
        with Link(ports[2], BYTES_PER_S) as link, closing(Paho(link.port, 4, name, clean=False)) as phone:
            wait_until("the backlog begins to arrive", 3 * ANSWER_S, lambda: len(phone.all) >= after)
            ahead = messages_ahead(phone, witness, name)
            assert ahead <= AHEAD_MAX, f"SUBACK and PUBACK wait behind more than {AHEAD_MAX} messages"
            link.bytes_per_s = None
            received = [message.payload for message in before_end(phone)]
            assert received == payloads, f"{len(received)} messages instead of {QUEUED}, or not in order"
    print(f"behind {ahead} messages")
