"""Blocks, reports and notifications of the example, with real nodes. The tests post the push events themselves, except in the first one."""

import contextlib
import itertools
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import patch

import pytest

import packets
from kit.api import Api, path
from kit.messenger_page import PASSWORD
from kit.mqtt.blocking import Client
from messaging.messenger.modules import Example, Login
from messaging.messenger.phones import PushService
from messaging.messenger.service import Person, Service
from report import wait_until

pytestmark = pytest.mark.default

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def api(service: Service) -> Api:
    return service.cluster.nodes[0].api


@pytest.fixture(scope="module")
def example(service: Service, tmp_path_factory: pytest.TempPathFactory) -> Example:
    environment = service.environment
    example = Example(service.home, tmp_path_factory.mktemp("pushes") / "example.db", environment["BROKER_API"], environment["PUSH_URL"])
    # The test that wants a recount makes it due.
    example.notifications.RECOUNT_AFTER_S = 3600
    return example


class Group:
    """A reader with a phone, a friend, and a troll whom the reader has blocked."""

    def __init__(self, example: Example, api: Api, push: PushService, number: int) -> None:
        self.example = example
        self.api = api
        self.push = push
        self.reader, self.friend, self.troll = self.names = [f"{role}{number}" for role in ("reader", "friend", "troll")]
        self.logins = {name: example.log_in(name) for name in self.names}
        self.chat = self.logins[self.friend]("POST", "/api/chats", 200, name="group")["id"]
        self.topic = f"chat/{self.chat}"
        self.logins[self.friend]("POST", f"/api/chats/{self.chat}/members", 200, names=self.names)
        self.logins[self.reader]("PUT", "/api/push", 200, address=self.reader)
        self.logins[self.reader]("PUT", f"/api/blocks/{self.troll}", 200)
        example.run_jobs()

    def event(self, *senders: str, mentioning: tuple[str, ...] = (), **fields: Any) -> dict[str, Any]:
        """Each sender writes a message. Those in `mentioning` mention the reader."""
        ids = {name: self.api.publish(self.topic, "hi", sender=name, mentions=[self.reader] * (name in mentioning)) for name in senders}
        event = {"topic": self.topic, "id": ids[senders[-1]], "sender": senders[-1], "payload": "hi", "senders": ids, "users": [self.reader], **fields}
        return event | ({"mentions": {self.reader: ids[mentioning[-1]]}} if mentioning else {})

    def shown(self, *events: tuple[str, dict[str, Any]]) -> list[str]:
        """Returns the texts and the withdrawn ids that the events bring to the reader's phone."""
        before = len(self.push.shown)
        self.example.post_events(*events)
        self.example.deliver()
        return [one.get("body") or one["withdraws"] for one in self.push.shown[before:] if one["to"] == self.reader]

    def may_publish(self, topic: str) -> dict[str, bool]:
        self.example.run_jobs()
        return {one["user"]: one["publish"] for one in self.api.get("/memberships", filter=topic)["memberships"]}


@pytest.fixture
def group(example: Example, api: Api, push: PushService) -> Group:
    return Group(example, api, push, next(NUMBERS))


def test_a_phone_that_gets_429_delays_no_other_and_a_blocked_sender_hides_no_friend(service: Service, api: Api, push: PushService) -> None:
    people = {name: Person(service, name) for name in ("limited", "picky", "pal", "pest")}
    chat = people["pal"].ask("POST", "/api/chats", name="group")["id"]
    people["pal"].ask("POST", f"/api/chats/{chat}/members", names=list(people))
    people["picky"].ask("PUT", "/api/blocks/pest")
    for name in ("limited", "picky"):
        people[name].ask("PUT", "/api/push", address=name)

    def shown(address: str) -> list[str]:
        return [one.get("body") or one["withdraws"] for one in push.shown if one["to"] == address and "collapse_id" in one]

    with patch.dict(push.refusals, limited=429):
        messages = [{"topic": f"chat/{chat}", "payload": "hi", "sender": sender, "qos": 1} for sender in ("pal", "pest")]
        pals = api.call("POST", "/publish", {"messages": messages})["results"][0]["id"]
        wait_until("the friend's message is notified", 60, lambda: shown("picky"))
        api.call("POST", "/publish", {"topic": f"chat/{chat}", "deletes": pals})
        wait_until("the notification is withdrawn", 60, lambda: pals in shown("picky"))
        # The two messages may fall into different intervals.
        assert shown("picky") in (["pal: New message", pals], ["pal: hi", pals]), f"the phone shows {shown('picky')}"
    wait_until("the other phone gets its retry", 60, lambda: "pest: hi" in shown("limited"))


@pytest.mark.long
def test_a_delete_within_a_burst_lowers_the_badge(service: Service, api: Api, push: PushService) -> None:
    reader = Person(service, "burst")
    reader.ask("PUT", "/api/push", address="burst")
    topic = "chat/" + reader.ask("POST", "/api/chats", name="group")["id"]

    def last() -> tuple[int, str | None] | None:
        return next(((one["badge"], one.get("withdraws")) for one in reversed(push.shown) if one["to"] == "burst"), None)

    first = api.call("POST", "/publish", {"messages": [{"topic": topic, "payload": "hi", "sender": "pal", "qos": 1}] * 3})["results"][0]["id"]
    wait_until("the badge counts the burst", 60, lambda: last() == (3, None))
    api.call("POST", "/publish", {"topic": topic, "deletes": first})
    # A recount would correct the badge only within seconds of the notification, so the withdrawal must do it.
    wait_until("the withdrawal lowers the badge", 60, lambda: last() == (2, first))


def test_a_badge_is_counted_again_because_no_device_reports_a_quick_read(group: Group, example: Example, push: PushService) -> None:
    pushed, quick = group.event(group.friend), group.event(group.friend)
    group.shown(("push", pushed))
    group.api.call("PUT", path("users", group.reader, "chats", group.topic), {"read": quick["id"]})
    with example.db() as db:
        db.execute("UPDATE notifications SET due = ? WHERE address = ?", [time.time(), group.reader])
    example.deliver()
    assert [one["badge"] for one in push.shown if one["to"] == group.reader] == [2, 0]
    assert (group.reader,) not in example.rows("SELECT address FROM notifications"), "the counting does not end"


def test_a_request_that_hangs_delays_no_other_phone(group: Group, example: Example) -> None:
    group.logins[group.troll]("PUT", "/api/push", 200, address="hanging")
    is_over = threading.Event()
    sent = []

    def notify(notification: dict[str, Any]) -> int:
        sent.append((notification["to"], notification["body"].partition(": ")[2]))
        if notification["to"] == "hanging":
            is_over.wait()
        return 200

    with patch.object(example.notifications, "notify", notify), example.db() as db, ThreadPoolExecutor() as pool, contextlib.ExitStack() as end:
        end.callback(is_over.set)
        courier = example.notifications.Courier(db, pool)
        for text in ("first", "second"):
            example.post_events(("push", group.event(group.friend, payload=text, users=[group.troll, group.reader])))
            wait_until("the other phone is notified", 60, lambda text=text: courier.step() or (group.reader, text) in sent)
        assert ("hanging", "second") not in sent, "a phone has two requests at once"
        is_over.set()
        wait_until("the phone gets the next notification", 60, lambda: courier.step() or ("hanging", "second") in sent)


def test_a_blocked_sender_causes_no_notification_and_does_not_break_through_a_mute(group: Group) -> None:
    reader, friend, troll = group.names
    assert group.shown(("push", group.event(troll))) == []
    assert group.shown(("push", group.event(reader, troll))) == []
    assert group.shown(("push", group.event(troll, friend))) == [f"{friend}: hi"]
    assert group.shown(("push", group.event(troll, more_senders=True))) == ["Messenger: New message"]
    assert group.shown(("push", group.event(friend, troll, mentioning=(troll,)))) == [f"{friend}: New message"]
    group.api.call("PUT", path("users", reader, "chats", group.topic), {"muted_until_ms": int(time.time() + 3600) * 1000})
    assert group.shown(("push", group.event(friend, troll, mentioning=(troll,)))) == []
    assert group.shown(("push", group.event(friend, troll, mentioning=(friend, troll)))) == [f"{friend}: New message"]


def test_a_deleted_text_is_not_sent_in_any_order_of_the_events(group: Group) -> None:
    for order in (1, -1):
        event = group.event(group.friend)
        assert group.shown(*[("push", event), ("withdrawn", event)][::order]) == [event["id"]]
    older, newer = (group.event(group.friend, payload=text) for text in ("older", "newer"))
    assert group.shown(("push", newer), ("push", older), ("withdrawn", older)) == [f"{group.friend}: newer", older["id"]]


def test_an_unchanged_badge_is_not_sent_and_an_unknown_phone_is_forgotten(group: Group, example: Example, push: PushService) -> None:
    assert group.shown(("push", group.event(group.friend))) == [f"{group.friend}: hi"]
    with patch.object(example.phones, "RECOUNT_AFTER_S", 0):
        group.logins[group.reader]("POST", "/api/badge", 200)
    assert group.shown() == []
    with patch.dict(push.refusals, {group.reader: 410}):
        group.shown(("push", group.event(group.friend)))
    assert (group.reader,) not in example.rows("SELECT address FROM push_addresses")


def test_neither_leaving_nor_a_race_lifts_a_block_or_a_silence(group: Group, example: Example) -> None:
    reader, friend, troll = group.names
    for chat in (group.topic, f"0{group.chat}", f"{troll}:zz-nobody", ":".join(sorted([troll, friend]))):
        with pytest.raises(SystemExit, match="There is no chat"):
            example.moderate.main(["silence", troll, chat])
    example.moderate.main(["silence", troll, group.chat])
    group.logins[troll]("DELETE", f"/api/chats/{group.chat}/members/me", 200)
    assert troll not in group.may_publish(group.topic), "a silence adds a member who has left"
    group.logins[friend]("POST", f"/api/chats/{group.chat}/members", 200, names=[troll])
    assert group.may_publish(group.topic) == {reader: True, friend: True, troll: False}
    example.moderate.main(["unsilence", troll, group.chat])
    assert group.may_publish(group.topic)[troll]

    group.logins[troll]("POST", "/api/chats", 403, name=f"@{reader}")
    group.logins[troll]("POST", f"/api/chats/{group.chat}/members", 403, names=[reader])
    call = example.broker.call

    def block_first(method: str, route: str, body: Any = None) -> Any:
        """The block and its job come after the checks of the join, and before its request."""
        if method == "POST" and body["add"][0]["if"] == "absent":
            with example.db() as db:
                db.execute("INSERT INTO blocks VALUES (?, ?)", [friend, troll])
                example.jobs.add(db, example.jobs.apply_block, friend, troll)
            example.run_jobs()
        return call(method, route, body)

    with patch.object(example.broker, "call", block_first):
        chat = group.logins[troll]("POST", "/api/chats", 200, name=f"@{friend}")["id"]
    assert group.may_publish(f"chat/{chat}") == {friend: False, troll: False}


def test_a_block_closes_the_chat_of_a_join_whose_process_has_died(group: Group, example: Example) -> None:
    _, friend, troll = group.names
    call = example.broker.call

    def block_and_die(method: str, route: str, body: Any = None) -> Any:
        if method != "POST" or body["add"][0]["if"] != "absent":
            return call(method, route, body)
        with example.db() as db:
            db.execute("INSERT INTO blocks VALUES (?, ?)", [friend, troll])
        example.run_jobs()
        call(method, route, body)
        raise SystemExit

    with patch.object(example.broker, "call", block_and_die), pytest.raises(SystemExit):
        group.logins[troll]("POST", "/api/chats", 200, name=f"@{friend}")
    topic = f"chat/{friend}:{troll}"
    assert group.may_publish(topic) == {friend: True, troll: True}
    with example.db() as db:
        db.execute("UPDATE jobs SET due = 0")
    assert group.may_publish(topic) == {friend: False, troll: False}


def test_only_a_silenced_member_is_shown_which_delete_would_pass(service: Service, group: Group, example: Example) -> None:
    deletes = packets.user_property("magpie-deletes", group.event(group.troll)["id"])
    example.moderate.main(["silence", group.troll, group.chat])
    example.run_jobs()
    for user, properties, has_hint in ((group.troll, deletes, True), (group.troll, b"", False), ("stranger", deletes, False)):
        with contextlib.closing(Client(service.cluster.nodes[0].mqtt, user, username=user, password=service.token(user, user))) as client:
            answer = client.publish(group.topic, b"text", properties)
            assert (answer.code, "a delete without a payload" in answer.reason()) == (0x87, has_hint), answer


def test_a_report_needs_a_member_and_keeps_the_edits_of_a_deleted_message(group: Group, example: Example, capsys: pytest.CaptureFixture[str]) -> None:
    route = f"/api/chats/{group.chat}/reports"
    message = group.event(group.troll)["id"]
    group.api.publish(group.topic, "rude \x1b[2J", sender=group.troll, edits=message)
    example.log_in("outsider")("POST", route, 404, message=message, reason="rude")
    for unknown in ("../x", "..", message[:-1]):
        group.logins[group.reader]("POST", route, 404, message=unknown, reason="rude")
    for reason in ("rude \x1b[2J", "a threat", "a threat"):
        group.logins[group.reader]("POST", route, 200, message=message, reason=reason)
    assert example.rows(f"SELECT reason FROM reports WHERE chat = '{group.chat}' ORDER BY number") == [("rude \x1b[2J",), ("a threat",)]
    group.api.call("POST", "/publish", {"topic": group.topic, "deletes": message})
    example.moderate.main(["reports"])
    printed = capsys.readouterr().out
    assert '["hi", "rude ' in printed and group.troll in printed and "\x1b" not in printed, printed


def test_a_report_of_an_edit_keeps_that_version_and_deletes_the_original(group: Group, example: Example) -> None:
    original = group.event(group.troll)["id"]
    edits = [group.api.publish(group.topic, str(number), sender=group.troll, edits=original) for number in range(12)]

    def report(message: str) -> tuple[int, list[str], bool]:
        group.logins[group.reader]("POST", f"/api/chats/{group.chat}/reports", 200, message=message, reason="rude")
        *_, (number, texts, has_all) = example.rows(f"SELECT number, texts, has_all_versions FROM reports WHERE chat = '{group.chat}' ORDER BY number")
        return number, json.loads(texts), has_all

    assert report(original)[1:] == (["hi", *map(str, range(12))], True)
    with patch.object(example.reports, "VERSIONS_PER_END", 2):
        number, *kept = report(edits[5])
    assert kept == [["hi", "0", "5", "10", "11"], False]
    example.moderate.main(["delete", str(number)])
    example.run_jobs()
    assert not any(one.get("payload") for one in group.api.messages(group.topic)["messages"])


def test_expelling_withdraws_notifications_and_corrects_badges(group: Group, example: Example, push: PushService) -> None:
    reader, friend, troll = group.names
    group.logins[troll]("PUT", "/api/push", 200, address=troll)
    pushed, late = group.event(friend), group.event(friend)
    assert group.shown(("push", pushed)) == [f"{friend}: hi"]
    # The other phone has a badge, but no notification.
    with patch.object(example.phones, "RECOUNT_AFTER_S", 0):
        group.logins[troll]("POST", "/api/badge", 200)
    example.deliver()

    def badges() -> list[int]:
        return [[one["badge"] for one in push.shown if one["to"] == name][-1] for name in (reader, troll)]

    assert badges() == [2, 2]
    group.logins[friend]("DELETE", f"/api/chats/{group.chat}/members/me", 200)
    example.moderate.main(["expel", friend])
    example.run_jobs()
    assert group.shown(("push", late)) == [pushed["id"]]
    assert badges() == [0, 0]


def test_a_logout_ends_the_token_and_the_session_of_its_devices(service: Service, example: Example, api: Api) -> None:
    laptop, phone = (example.log_in("leaver") for _ in range(2))
    accesses = [device("POST", "/api/token", 200) for device in (laptop, phone)]

    def connect(access: dict[str, str]) -> None:
        Client(service.cluster.nodes[0].mqtt, access["client"], username="leaver", password=access["token"], version=4, clean=False).close()

    def sessions() -> list[int]:
        example.run_jobs()
        return [api.attempt("GET", f"/sessions/{one['client']}").status for one in accesses]

    for access in accesses:
        connect(access)
    laptop("DELETE", "/api/logins/others", 200)
    assert sessions() == [200, 404]
    renewed = laptop("POST", "/api/token", 200, client=accesses[0]["client"])
    connect(renewed)
    laptop("POST", "/api/logout", 200)
    assert sessions() == [404, 404]
    with pytest.raises(packets.Closed, match="CONNACK 0x4"):
        connect(renewed)


@pytest.mark.long
def test_only_its_password_deletes_an_account_and_its_name_stays_taken(group: Group, example: Example) -> None:
    group.logins[group.troll]("DELETE", "/api/users/me", 403, password="wrong")
    group.logins[group.troll]("DELETE", "/api/users/me", 200, password=PASSWORD)
    assert group.troll not in group.may_publish(group.topic)
    Login(example)("POST", "/api/users", 409, name=group.troll, password=PASSWORD)
    Login(example)("POST", "/api/login", 403, name=group.troll, password=PASSWORD)
    group.logins[group.friend]("POST", "/api/chats", 404, name=f"@{group.troll}")
    group.logins[group.reader]("DELETE", f"/api/blocks/{group.troll}", 200)
    assert group.may_publish(f"chat/{group.reader}:{group.troll}") == {}
