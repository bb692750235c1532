"""The senders, previews and withdrawals of push events, with exact recipients. The simulation covers faults."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kit import webhook
from kit.api import Json, path
from kit.chats import device, marker_path
from kit.cluster import CALM, Cluster
from report import wait_until

pytestmark = pytest.mark.default

WITHIN_S = 60
SETTINGS = {
    "partitions": 2,
    "auth.jwt_superuser_claim": "root",
    "cluster.member_push_filters": "chat/members/#",
    "cluster.broadcast_push_filters": "chat/members/channel",
    "cluster.push_filters": "chat/sessions/#",
    "cluster.push_delay": "1s",
    "cluster.push_interval": "1s",
    "cluster.push_payload_bytes": "100B",
}


class Backend:
    """Receives both kinds of events from a sink, and rejects those about the topics of eve."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.node = cluster.nodes[0]
        self.api = self.node.api
        self.accepted: list[Json] = []

    def take(self, body: bytes) -> int:
        event = json.loads(body)
        if "/eve/" in event["data"]["topic"]:
            return 400
        self.accepted.append(event)
        return 204

    def events(self, kind: str, topic: str) -> list[Json]:
        return [it["data"] for it in list(self.accepted) if it["subject"].startswith(f"$events/{kind}/") and it["data"]["topic"] == topic]

    def wait_for(self, kind: str, topic: str, message_id: str) -> Json:
        wait_until(f"{kind} of {message_id}", WITHIN_S, lambda: any(it["id"] == message_id for it in self.events(kind, topic)))
        return next(it for it in self.events(kind, topic) if it["id"] == message_id)

    def publish_all(self, messages: list[Json]) -> list[str]:
        """One request puts the messages of a topic into one interval."""
        results = self.api.call("POST", "/publish", {"messages": [{"payload": "x", "qos": 1, **it} for it in messages]})["results"]
        return [it["id"] for it in results]


@pytest.fixture(scope="module")
def backend(magpie: Path) -> Iterator[Backend]:
    with Cluster(magpie, 1, CALM, SETTINGS).with_chats() as cluster:
        backend = Backend(cluster)
        backend.api.keep_history(edit_within_s=3600)
        with webhook.receiving(backend.take) as url:
            sink = {"url": url, "filters": ["$events/push/+", "$events/withdrawn/+"], "pause_senders": 3, "probe": False}
            backend.api.call("POST", "/sinks/push", sink, 201)
            yield backend


def test_a_withdrawal_names_those_who_were_notified(backend: Backend) -> None:
    api, chat = backend.api, "chat/members/1"
    api.join((user, chat) for user in ("ben", "left", "muted"))
    api.call("PUT", marker_path("muted", chat), {"muted_until_ms": 1 << 50})
    posts = [{"sender": "ann"}, {"sender": "cy", "user_properties": {"magpie-quiet": "1"}}, {"sender": "ann"}, {"sender": "mallory"}]
    unlisted, reaction, friends, blocked = backend.publish_all([{"topic": chat, **it} for it in posts])
    event = backend.wait_for("push", chat, blocked)
    assert (event["senders"], event["users"], "more_senders" in event) == ({"ann": friends, "mallory": blocked}, ["ben", "left"], False)

    api.call("PUT", marker_path("ben", chat), {"read": blocked})
    api.leave([("left", chat)])
    api.publish(chat, deletes=reaction)
    api.publish(chat, deletes=unlisted)
    api.publish(chat, deletes=friends)
    api.call("DELETE", path("messages", chat, blocked))
    backend.wait_for("withdrawn", chat, blocked)
    assert backend.events("withdrawn", chat) == [{"topic": chat, "id": it, "users": ["ben", "left"]} for it in (unlisted, friends, blocked)]
    assert api.metric("magpie_push_withdrawals_total") >= 2


def test_an_event_previews_the_redaction_and_is_withdrawn_after_a_restart(backend: Backend) -> None:
    api, chat = backend.api, "chat/sessions/1"
    with contextlib.closing(device(backend.node, "ben", "phone", claims={"root": True}, clean=False)) as phone:
        phone.subscribe(chat, qos=1)
    # Without a round in between, the edit is committed before the event is made, however slow the machine is.
    api.call("POST", "/settings", {"set": {"cluster.push_delay": "60s"}})
    original = api.publish(chat, "an insult", sender="ann")
    api.publish(chat, "[removed by a moderator]", edits=original)
    api.publish(chat, deletes=api.publish(chat, "a secret", sender="cy"))
    api.call("POST", "/settings", {"unset": ["cluster.push_delay"]})
    event = backend.wait_for("push", chat, original)
    expected = {"payload": "[removed by a moderator]", "payload_bytes": 24, "sender": "ann", "senders": {"ann": original}, "count": 1}
    assert expected.items() <= event.items()

    backend.node.kill()
    backend.node.start()
    backend.cluster.wait_ready()
    api.publish(chat, deletes=original)
    api.call("POST", "/erasures/flush")
    assert backend.wait_for("withdrawn", chat, original) == {"topic": chat, "id": original, "clients": {"phone": "ben"}}


@pytest.mark.long
def test_a_broadcast_names_the_mentioned_members_muted_or_not(backend: Backend) -> None:
    api, chat = backend.api, "chat/members/channel"
    api.join((user, chat) for user in ("al", "bo", "cy", "di"))
    api.call("PUT", marker_path("al", chat), {"muted_until_ms": 1 << 50})
    _, newest = backend.publish_all([{"topic": chat, "mentions": ["al", "bo", "cy", "stranger"]}, {"topic": chat}])
    event = backend.wait_for("push", chat, newest)
    assert (event["broadcast"], event["users"], backend.events("push", chat)) == (True, ["al", "bo", "cy"], [event])


@pytest.mark.long
def test_the_deletes_in_a_large_group_hold_up_nothing_else(backend: Backend) -> None:
    api, large, small = backend.api, "chat/members/large", "chat/members/small"
    members = [f"member-{number:05}" for number in range(5000)]
    api.join([*((user, large) for user in members), *(("ben", f"{small}{number}") for number in range(8))])
    reactions = backend.publish_all([{"topic": large, "user_properties": {"magpie-quiet": "1"}}] * 5)
    posts = backend.publish_all([{"topic": large}] * 30)
    others = backend.publish_all([{"topic": f"{small}{number}"} for number in range(8)])
    for topic, newest in [(large, posts[-1]), *((f"{small}{number}", it) for number, it in enumerate(others))]:
        backend.wait_for("push", topic, newest)

    def restart() -> None:
        backend.node.kill()
        backend.node.start()
        backend.cluster.wait_ready()

    def withdrawn() -> dict[str, set[str]]:
        events = backend.events("withdrawn", large)
        return {it: {user for event in events if event["id"] == it for user in event["users"]} for it in {event["id"] for event in events}}

    restart()
    backend.publish_all([{"topic": large, "deletes": it} for it in reactions + posts])
    for number, it in enumerate(others):
        api.publish(f"{small}{number}", deletes=it)
        backend.wait_for("withdrawn", f"{small}{number}", it)
    api.call("POST", "/erasures/flush")
    assert posts[-1] not in withdrawn()
    restart()
    wait_until("all withdrawals", 3 * WITHIN_S, lambda: withdrawn() == {it: set(members) for it in posts}, every=1)


def test_an_erasure_takes_its_text_out_of_the_backlog_of_a_sink(backend: Backend) -> None:
    api, alone, shared = backend.api, "chat/members/alone", "chat/members/shared"
    api.join(("ben", chat) for chat in (alone, shared))
    api.call("POST", "/sinks/push/pause", status=204)
    before = api.metric("magpie_push_events_total")
    posts = [(alone, "dan"), (shared, "ann"), (shared, "dan")]
    *_, newest = backend.publish_all([{"topic": chat, "sender": sender} for chat, sender in posts])
    wait_until("both events", WITHIN_S, lambda: api.metric("magpie_push_events_total") >= before + 2)
    api.call("DELETE", "/users/dan/data?messages=true")
    api.call("POST", "/sinks/push/resume", status=204)
    event = backend.wait_for("push", shared, newest)
    assert (event["count"], "payload" in event) == (2, False)
    later = api.publish(alone, sender="ann")
    backend.wait_for("push", alone, later)
    assert [it["id"] for it in backend.events("push", alone)] == [later]


def test_the_rejected_events_of_one_sender_do_not_pause_the_sink(backend: Backend) -> None:
    def wait_for_dead_letters(count: int) -> None:
        def are_rejected() -> bool:
            (sink,) = api.get("/sinks")["sinks"]
            assert sink["pause_reason"] is None, sink
            return bool(sink["dead_letters"] == count)

        wait_until(f"{count} dead letters", WITHIN_S, are_rejected)

    api, chats = backend.api, [f"chat/members/eve/{number}" for number in range(110)]
    api.join(("ben", chat) for chat in [*chats, "chat/members/2"])
    ids = backend.publish_all([{"topic": chat, "sender": "eve"} for chat in chats])
    wait_for_dead_letters(110)
    backend.publish_all([{"topic": chat, "deletes": it} for chat, it in zip(chats, ids, strict=True)])
    wait_for_dead_letters(220)
    backend.wait_for("push", "chat/members/2", api.publish("chat/members/2", sender="ann"))
