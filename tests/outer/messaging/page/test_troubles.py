"""The example messenger when people leave, block, click twice, or use several devices at once, and when the servers fail.

Una has a desktop and a phone, and Vic has one browser. Each test has its own chat.
"""

import contextlib
import itertools
import json
import signal
import sqlite3

import pytest

import packets
from kit.chats import marker_path
from kit.messenger_page import PASSWORD, Device, becomes, has_forgotten_everything
from kit.mqtt.blocking import Client
from messaging.messenger.service import Person
from report import wait_until

pytestmark = [pytest.mark.long, pytest.mark.browser]

NUMBERS = itertools.count()


@pytest.fixture(scope="module")
def people(messenger):
    return {name: Person(messenger, name) for name in ("una", "vic")}


def browser_of(user, name):
    @pytest.fixture(scope="module", name=name)
    def browser(messenger, people):
        with contextlib.closing(Device(messenger.url)) as device:
            device.log_in(user)
            yield device

    return browser


desktop = browser_of("una", "desktop")
phone = browser_of("una", "phone")
vic = browser_of("vic", "vic")


@pytest.fixture(autouse=True)
def fresh_pages(desktop, phone, vic):
    """A test that fails leaves no dialog open, and no device offline."""
    for device in (desktop, phone, vic):
        device.tab(0)
        device.network(True)
        device.evaluate("document.querySelectorAll('dialog').forEach((dialog) => dialog.close()); location.hash = ''")


class Group:
    def __init__(self, messenger, owner):
        self.messenger = messenger
        self.owner = owner
        self.name = f"Group {next(NUMBERS)}"
        self.id = owner.ask("POST", "/api/chats", name=self.name)["id"]
        self.topic = f"chat/{self.id}"
        self.add("una")

    def add(self, name):
        self.owner.ask("POST", f"/api/chats/{self.id}/members", names=[name])

    def say(self, text, sender="vic", **fields):
        self.messenger.publish(self.topic, [text], sender=sender, **fields)

    def mute(self):
        self.messenger.api.call("PUT", marker_path("una", self.topic), {"muted_until_ms": 1 << 45})

    def row(self):
        return next((row for row in self.messenger.api.chats("una")["chats"] if row["topic"] == self.topic), None)


@pytest.fixture
def group(messenger, people):
    return Group(messenger, people["vic"])


def lacks_chat(device, name):
    becomes(f"the rows of {name}", lambda: device.contents("#chats b").count(name), 0)


def test_a_deleted_one_to_one_chat_returns_with_only_the_next_message(people, desktop, vic):
    vic.begin("@una")
    vic.write("old")
    desktop.has_row("vic", "old", "1")
    people["una"].ask("DELETE", "/api/chats/una:vic/members/me")
    lacks_chat(desktop, "vic")
    vic.write("are you there?")
    desktop.has_row("vic", "are you there?", "1")
    desktop.enter("vic")
    becomes("the messages", desktop.texts, ["are you there?"])
    for button in ("Details", "Clear chat", "Clear for me"):
        desktop.press(button)
    desktop.has_row("vic", "")
    for button in ("Details", "Delete chat", "Delete for me"):
        desktop.press(button)
    lacks_chat(desktop, "vic")
    people["vic"].ask("POST", "/api/chats", name="@una")
    vic.write("new")
    desktop.has_row("vic", "new", "1")
    desktop.enter("vic")
    becomes("the messages", desktop.texts, ["new"])


def test_cleared_messages_do_not_return_with_a_member_who_has_left(people, group, desktop):
    group.say("cleared")
    desktop.enter(group.name)
    desktop.ends_with("cleared")
    for button in ("Details", "Clear chat", "Clear for me"):
        desktop.press(button)
    people["una"].ask("DELETE", f"/api/chats/{group.id}/members/me")
    lacks_chat(desktop, group.name)
    group.add("una")
    group.say("welcome back")
    becomes("the chat", lambda: (desktop.texts(), desktop.contents("#edge")), (["welcome back"], [""]))
    assert [one["history"] for one in group.messenger.api.get("/memberships", filter=group.topic)["memberships"]] == ["joined", "all"]


def test_the_chat_with_a_deleted_account_is_closed_and_can_be_left(messenger, desktop):
    gone = Person(messenger, "gone")
    desktop.begin("@gone")
    desktop.write("hello")
    desktop.ends_with("hello")
    gone.ask("DELETE", "/api/users/me", password=PASSWORD)
    becomes("the note", lambda: desktop.lines("#read-only:visible"), ["You cannot write in this chat."])
    for button in ("Details", "Delete chat", "Delete for me"):
        desktop.press(button)
    wait_until("the chat has no members", 30, lambda: not messenger.api.get("/memberships", filter="chat/gone:una")["memberships"])


def blocked_user(messenger, people):
    name = f"troll{next(NUMBERS)}"
    Person(messenger, name)
    people["una"].ask("PUT", f"/api/blocks/{name}")
    return name


def test_a_reply_does_not_show_the_text_of_a_blocked_user(messenger, people, group, desktop):
    group.say("an insult", blocked_user(messenger, people))
    desktop.enter(group.name)
    desktop.act("Blocked message", "Reply")
    becomes("the reply", lambda: desktop.contents("#mode span"), ["Replying to “Blocked message”"])


def test_a_new_device_shows_no_text_in_a_group_until_it_knows_the_blocks(messenger, people, group, desktop):
    group.say("an insult", blocked_user(messenger, people))
    desktop.has_row(group.name, "Blocked message", "1")
    with contextlib.closing(Device(messenger.url)) as new:
        new.fail("**/api/blocks")
        new.log_in("una")
        new.has_row(group.name, "…", "1")
        new.enter(group.name)
        becomes("the chat", lambda: (new.texts(), new.contents("#edge")), ([], ["Loading…"]))
        new.stopFailing("**/api/blocks")
        new.ends_with("Blocked message")


def test_the_mention_of_a_blocked_user_does_not_light_up_a_muted_group(messenger, people, group, desktop):
    group.mute()
    group.say("@una", blocked_user(messenger, people), mentions=["una"])
    desktop.has_row(group.name, "Blocked message", "1")
    group.say("@una", mentions=["una"])
    desktop.has_row(group.name, "vic: @una", "@ 2")


def test_a_mention_in_a_muted_group_stays_behind_many_messages(messenger, group, desktop, phone):
    group.mute()
    phone.network(False)
    group.say("@una", mentions=["una"])
    messenger.publish(group.topic, ["later"] * 150, sender="vic")
    phone.network(True)
    for device in (desktop, phone):
        device.has_row(group.name, "vic: later", "@ 99+")


@pytest.mark.parametrize("width", [390, 1280])
def test_neither_cancelling_a_reply_nor_an_arrow_key_marks_unseen_messages(messenger, group, phone, width):
    phone.resize(width)
    messenger.publish(group.topic, [f"line {number}" for number in range(45)], sender="vic")
    phone.has_row(group.name, "vic: line 44", "45")
    phone.enter(group.name)
    phone.shows("line 0")
    phone.act("line 0", "Reply")
    phone.see("Replying to")
    phone.evaluate("""{
      const [jump, cancel] = ['#to-end', '#mode button'].map((selector) => document.querySelector(selector).getBoundingClientRect());
      if (!jump.height || jump.bottom > cancel.top) throw new Error('the button to the end is hidden, or covers Cancel');
    }""")
    phone.click("#mode button")
    phone.evaluate("document.querySelector('#log').focus()")
    phone.key("ArrowDown")
    phone.wait_until_quiet()
    assert "line 0" in phone.on_screen() and group.row()["unread"] >= 45 - len(phone.on_screen())
    phone.resize(1280)


def test_a_reader_is_whoever_could_see_the_message(messenger, people, desktop, vic):
    def titles():
        return vic.evaluate("[...document.querySelectorAll('.receipt')].map((tick) => tick.title)")

    name = f"Group {next(NUMBERS)}"
    chat = vic.begin(name).removeprefix("chat/")
    vic.write("before the join")
    vic.ends_with("before the join")
    people["vic"].ask("POST", f"/api/chats/{chat}/members", names=["una"])
    desktop.enter(name)
    becomes("the receipts", titles, ["Read by una"])
    desktop.evaluate("location.hash = ''")
    people["una"].ask("DELETE", f"/api/chats/{chat}/members/me")
    vic.write("while she is away")
    vic.ends_with("while she is away")
    people["vic"].ask("POST", f"/api/chats/{chat}/members", names=["una"])
    vic.write("after her return")
    desktop.has_row(name, "vic: after her return", "1")
    desktop.enter(name)
    becomes("the receipts", lambda: titles()[1:], ["Sent", "Read by una"])


def test_a_lost_answer_creates_no_second_group_and_its_error_goes_with_the_retry(messenger, desktop):
    before = len(messenger.api.chats("una")["chats"])
    desktop.evaluate("{ const real = fetch; fetch = (...given) => given[0] === '/api/chats' ? (fetch = real, real(...given).then(() => Promise.reject())) : real(...given); } null")
    desktop.fill("Name of a new chat", "Only once")
    desktop.press("Begin")
    desktop.see("The chat is not created")
    desktop.press("Begin")
    becomes("the title", lambda: desktop.contents("#title"), ["Only once"])
    becomes("the errors", lambda: desktop.count("#problem:visible"), 0)
    assert len(messenger.api.chats("una")["chats"]) == before + 1


def test_a_logout_ends_the_login_whose_cookie_has_expired(messenger):
    Person(messenger, "expired")
    with contextlib.closing(Device(messenger.url)) as device:
        device.resize(390)
        device.log_in("expired")
        device.evaluate("fetch('/api/push', {method: 'PUT', headers: {'Content-Type': 'application/json'}, body: '{\"address\": \"old\"}'}).then((answer) => answer.status)")
        with contextlib.closing(sqlite3.connect(messenger.home / "messenger.db")) as database:
            addresses = "SELECT address FROM push_addresses WHERE user = 'expired'"
            assert database.execute(addresses).fetchall() == [("old",)]
            device.forgetCookies()
            device.reload()
            device.log_in("expired")
            device.press("Log out")
            device.see("Sign up")
            assert database.execute(addresses).fetchall() == []


def test_a_double_click_or_a_second_enter_acts_once(messenger):
    def requests(path):
        return sum(url.endswith(path) for url, _ in new.traffic())

    with contextlib.closing(Device(messenger.url)) as new:
        new.open("")
        new.fill("Name", "hasty")
        new.fill("Password", PASSWORD)
        new.doubleClick("button:text-is('Sign up')")
        new.see("Log out")
        assert requests("/api/users") == 1
        new.fill("Name of a new chat", "Once")
        new.evaluate("[1, 2].forEach(() => document.querySelector('#begin').requestSubmit())")
        becomes("the title", lambda: new.contents("#title"), ["Once"])
        assert requests("/api/chats") == 1
        new.doubleClick("#show-details")
        new.doubleClick("#pin")
        wait_until("the chat is pinned", 30, lambda: [row.get("private") for row in messenger.api.chats("hasty")["chats"]] == ['{"pinned":true}'])
        assert new.lines("#pin:visible") == ["Unpin"]


@pytest.mark.parametrize("answer", ["Cancel", "Delete it"])
def test_deleting_a_message_needs_a_confirmation(group, desktop, answer):
    desktop.enter(group.name)
    desktop.write("precious")
    desktop.act("precious", "Delete for everyone")
    desktop.press(answer)
    desktop.write("next")
    becomes("the messages", desktop.texts, ["precious", "next"] if answer == "Cancel" else ["next"])


def test_leaving_needs_a_confirmation(group, desktop):
    desktop.enter(group.name)
    for button in ("Details", "Leave", "Cancel", "Close"):
        desktop.press(button)
    desktop.write("still here")
    desktop.ends_with("still here")
    for button in ("Details", "Leave", "Leave the group"):
        desktop.press(button)
    becomes("the membership", group.row, None)


def test_a_pin_that_was_made_offline_keeps_an_archive(group, desktop, phone):
    def fields():
        return json.loads(group.row().get("private", "{}"))

    for device in (desktop, phone):
        device.enter(group.name)
        device.press("Details")
    phone.network(False)
    phone.press("Pin")
    desktop.press("Archive")
    becomes("the private text", fields, {"archived": True})
    phone.network(True)
    becomes("the private text", fields, {"archived": True, "pinned": True})


@contextlib.contextmanager
def second_tab(device, name):
    """Opens the chat in two tabs, and leaves the second in front."""
    device.enter(name)
    device.tab(1)
    try:
        device.open("")
        device.enter(name)
        yield
    finally:
        device.tab(0)
        device.closeTab(1)


def test_a_sent_message_does_not_return_as_the_draft_of_another_tab(group, desktop):
    desktop.enter(group.name)
    desktop.fill("Message", "only once")
    with second_tab(desktop, group.name):
        assert desktop.value("Message") == "only once"
        desktop.key("Enter")
        desktop.tab(0)
        desktop.ends_with("only once")
        becomes("the draft", lambda: desktop.value("Message"), "")
        desktop.evaluate("location.hash = ''")
        desktop.has_row(group.name, "You: only once")


def test_two_tabs_that_write_offline_keep_their_order(messenger, group, desktop):
    texts = [str(number) for number in range(6)]
    with second_tab(desktop, group.name):
        desktop.network(False)
        for number, text in enumerate(texts):
            desktop.tab(number // 2 % 2)
            desktop.write(text)
            becomes("the unsent message", lambda: desktop.contents(".text")[-1:], [text])
        desktop.network(True)
        becomes("the history", lambda: messenger.history(group.topic), texts)


def test_a_mention_may_follow_punctuation_but_is_no_part_of_an_address(group, desktop, vic):
    vic.enter(group.name)
    for text in ("josé@una", "https://example.com/@una", "cc:@una", "你好@una"):
        vic.write(text)
    desktop.enter(group.name)
    desktop.ends_with("你好@una")
    assert desktop.contents(".mentions-me .text") == ["cc:@una", "你好@una"]


def test_an_edit_changes_whom_a_message_mentions(group, desktop, vic):
    group.mute()
    vic.enter(group.name)
    vic.write("hello")
    vic.ends_with("hello")
    for old, text, unread in (("hello", "hello @una", "@ 1"), ("hello @una", "hello all", "1"), ("hello all", "@una", "@ 1")):
        vic.act(old, "Edit")
        vic.write(text)
        desktop.has_row(group.name, f"vic: {text}", unread)
        assert group.row()["mentions"] == unread.count("@")
    desktop.enter(group.name)
    becomes("the mentions", lambda: desktop.contents(".mentions-me .text"), ["@una"])


def test_the_archive_shows_that_it_has_new_messages(group, desktop):
    desktop.enter(group.name)
    for button in ("Details", "Archive", "Close"):
        desktop.press(button)
    desktop.evaluate("location.hash = ''")
    lacks_chat(desktop, group.name)
    assert desktop.contents("#archive .unread") == []
    group.say("news")
    becomes("the archive", lambda: desktop.contents("#archive .unread"), ["1 unread"])


def test_a_message_that_meets_a_block_fails_in_plain_words(messenger, vic):
    blocker = Person(messenger, "wary")
    vic.begin("@wary")
    vic.network(False)
    vic.write("too late")
    blocker.ask("PUT", "/api/blocks/vic")
    wait_until("the chat is closed", 30, lambda: not any(one["publish"] for one in messenger.api.get("/memberships", filter="chat/vic:wary")["memberships"]))
    vic.network(True)
    becomes("the problems", lambda: vic.contents(".failed .problem, #edge, #status"), ["", "No messages yet.", "Not sent: you cannot write in this chat"])


def test_a_tab_beyond_the_limit_says_so_and_connects_later(messenger):
    crowded = Person(messenger, "crowded")
    with contextlib.closing(Device(messenger.url)) as new:
        with contextlib.ExitStack() as others:
            # The limit is approximate, so one refusal does not show that it is reached.
            for _ in range(40):
                access = crowded.ask("POST", "/api/token")
                with contextlib.suppress(packets.Closed):
                    others.callback(Client(messenger.mqtt, access["client"], username="crowded", password=access["token"]).close)
            new.log_in("crowded")
            new.see("You have too many tabs or devices open")
        becomes("the status", lambda: new.contents("#status"), [""], 60)


def test_a_device_whose_cookie_has_expired_forgets_its_chats_when_it_is_logged_out(messenger):
    owner = Person(messenger, "owner")
    with contextlib.closing(Device(messenger.url)) as lost:
        lost.log_in("owner")
        lost.begin("Secrets")
        lost.forgetCookies()
        lost.reload()
        lost.see("Sign up")
        assert lost.evaluate("indexedDB.databases()"), "the expiry alone deletes the unsent messages"
        owner.ask("DELETE", "/api/logins/others")
        lost.evaluate("dispatchEvent(new Event('online'))")
        lost.see("This device has been logged out")
        has_forgotten_everything(lost)


def test_without_a_quorum_the_page_says_what_is_still_to_happen(messenger, group, desktop, phone, vic):
    desktop.enter(group.name)
    desktop.write("before")
    desktop.ends_with("before")
    [url] = desktop.sockets()
    own = messenger.node_number(url)
    majority = [own, (own + 1) % 3]
    try:
        messenger.signal_nodes(majority, signal.SIGSTOP)
        desktop.write("meanwhile")
        desktop.see("The server takes longer than usual")
        for button in ("Account", "Log out my other devices", "Log them out"):
            desktop.press(button)
        asked = []
        wait_until("the page has checked twice", 30, lambda: asked.extend(url for url, _ in desktop.traffic() if url.endswith("/others")) or len(asked) > 2)
        assert desktop.contents("#account [role=status]") == ["Logging out your other devices…"]
    finally:
        messenger.signal_nodes(majority, signal.SIGCONT)
    becomes("the account", lambda: desktop.contents("#account [role=status]"), ["Your other devices are logged out."], 120)
    becomes("the chat", lambda: (desktop.texts(), desktop.contents("#status")), (["before", "meanwhile"], [""]), 120)
    phone.see("This device has been logged out")
    for device in (desktop, phone, vic):
        assert not device.faults(), f"the page says {device.faults()}"
