"""Mentions and clearing, where the simulation leaves them out: bad input, limits and packets."""

import pytest

from kit.chats import ask, device, marker_path
from kit.cluster import Cluster
from packets import PUBACK, PUBLISH, SUBACK, publish, subscribe, user_property

pytestmark = pytest.mark.default


def test_the_first_50_mentions_count_each_user_once(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    chat = "chat/mentions"
    names = [f"mentioned-{number}" for number in range(51)]
    node.api.join([(user, chat) for user in ("author", names[49], names[50])])
    refusal = node.api.call("POST", "/publish", {"topic": chat, "mentions": names}, 400)
    assert refusal["field"] == "mentions"
    properties = b"".join(user_property("magpie-mention", name) for name in names)
    device(node, "author", version=5).publish(chat, b"hello", properties)
    node.api.publish(chat, mentions=[names[49]] * 2)
    rows = [node.api.get(f"/users/{user}/chats")["chats"][0] for user in names[49:]]
    assert [(row["unread"], row["mentions"]) for row in rows] == [(2, 2), (2, 0)]


def test_clearing_checks_its_id_never_moves_back_and_hides_a_retained_message(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    chat = "chat/cleared"
    path = marker_path("tidy", chat)
    first.api.join([("tidy", chat)])
    older = first.api.publish(chat)
    retained = first.api.publish(chat, "retained", retain=True)
    assert first.api.call("PUT", path, {"clear": "all"}, 400)["field"] == "clear"
    first.api.call("PUT", marker_path("outsider", chat), {"clear": older}, 404)
    marker = first.api.call("PUT", path, {"clear": older, "muted_until_ms": 1 << 50})
    assert marker == {"topic": chat, "read": older, "cleared": older, "muted_until_ms": 1 << 50}

    # The clearing waits for this connection, which must not wait for the clearing in turn.
    phone = device(second, "tidy")
    request = publish(f"$chats/{chat}", f'{{"clear": "{retained}"}}'.encode(), 1, version=4)
    phone.send(request + subscribe(["chat/elsewhere"], 2, version=4))
    pending = {PUBACK, SUBACK}
    while pending:
        pending.discard(phone.receive().kind)

    laptop = device(first, "tidy", "laptop")
    assert ask(laptop, chat, clear=older)["cleared"] == retained
    [row] = ask(laptop)["chats"]
    assert (row["unread"], row["newest"], row["latest"]) == (0, None, None)
    laptop.subscribe(chat, qos=1)
    first.api.publish(chat, "later")
    assert laptop.receive(PUBLISH).payload == b"later"
