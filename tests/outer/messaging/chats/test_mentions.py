"""Mentions and clearing, where the simulation leaves them out: bad input, limits and packets."""

from lists import same
from rig import ask, call, device, join, marker_path, send

from nodes import Cluster
from packets import PUBACK, PUBLISH, SUBACK, publish, subscribe, user_property


def limits_of_mentions(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    chat = "chat/mentions"
    names = [f"mentioned-{number}" for number in range(51)]
    join(node, [(user, chat) for user in ("author", names[49], names[50])])
    refusal = call(node, "POST", "/publish", {"topic": chat, "mentions": names}, 400)
    same(refusal["field"], "mentions")
    properties = b"".join(user_property("magpie-mention", name) for name in names)
    device(node, "author", version=5).publish(chat, b"hello", properties)
    send(node, chat, mentions=[names[49]] * 2)
    rows = [call(node, "GET", f"/users/{user}/chats")["chats"][0] for user in names[49:]]
    same([(row["unread"], row["mentions"]) for row in rows], [(2, 2), (2, 0)])


def clearing(cluster: Cluster) -> None:
    first, second, _ = cluster.nodes
    chat = "chat/cleared"
    path = marker_path("tidy", chat)
    join(first, [("tidy", chat)])
    older = send(first, chat)
    retained = send(first, chat, "retained", retain=True)
    same(call(first, "PUT", path, {"clear": "all"}, 400)["field"], "clear")
    call(first, "PUT", marker_path("outsider", chat), {"clear": older}, 404)
    marker = call(first, "PUT", path, {"clear": older, "muted_until_ms": 1 << 50})
    same(marker, {"topic": chat, "read": older, "cleared": older, "muted_until_ms": 1 << 50})

    # The clearing waits for this connection, which must not wait for the clearing in turn.
    phone = device(second, "tidy")
    request = publish(f"$chats/{chat}", f'{{"clear": "{retained}"}}'.encode(), 1, version=4)
    phone.send(request + subscribe(["chat/elsewhere"], 2, version=4))
    pending = {PUBACK, SUBACK}
    while pending:
        pending.discard(phone.receive().kind)

    laptop = device(first, "tidy", "laptop")
    same(ask(laptop, chat, clear=older)["cleared"], retained)
    [row] = ask(laptop)["chats"]
    same((row["unread"], row["newest"], row["latest"]), (0, None, None))
    laptop.subscribe(chat, qos=1)
    send(first, chat, "later")
    same(laptop.receive(PUBLISH).payload, b"later")


CASES = {
    "the first 50 mentions count, each user once": limits_of_mentions,
    "clearing checks its id, never moves back, and hides a retained message": clearing,
}
