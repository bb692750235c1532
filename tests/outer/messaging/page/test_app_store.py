"""What app stores and users expect of a messenger. Ida has a desktop and a phone, and Jon has one browser."""

import contextlib
import json

import pytest

from kit import programs
from kit.messenger_page import PASSWORD, Device, becomes, has_forgotten_everything
from messaging.messenger.service import EXAMPLE, Person
from report import wait_until

pytestmark = [pytest.mark.long, pytest.mark.browser, pytest.mark.story]

ADDRESS = "idas-phone"
GROUP = "Choir"
MARKUP = "<img src=x onerror=alert(1)>"


def browser(messenger):
    with contextlib.closing(Device(messenger.url)) as device:
        yield device


desktop = pytest.fixture(browser, scope="module", name="desktop")
phone = pytest.fixture(browser, scope="module", name="phone")
jon = pytest.fixture(browser, scope="module", name="jon")


def moderate(messenger, *words):
    return programs.output([messenger.home / "venv/bin/python", "-B", EXAMPLE / "moderate.py", *words], cwd=messenger.home)


def has_chats(device, *names):
    becomes("the chat list", lambda: device.contents("#chats b"), list(names))


def in_dialog(device, opener, *buttons):
    for button in (opener, *buttons, "Close"):
        device.press(button)


def test_pinned_and_archived_chats_are_the_same_on_all_devices(desktop, phone, jon):
    desktop.log_in("ida", "Sign up")
    phone.log_in("ida")
    jon.log_in("jon", "Sign up")
    jon.begin(GROUP)
    jon.press("Details")
    jon.fill("Name of somebody to add", "ida")
    jon.key("Enter")
    has_chats(phone, GROUP)
    jon.press("Close")
    jon.begin("@ida")
    has_chats(phone, "jon", GROUP)
    desktop.enter(GROUP)
    desktop.press("Details")
    desktop.see("jon has added you")
    desktop.press("Pin")
    has_chats(phone, GROUP, "jon")
    desktop.press("Archive")
    has_chats(phone, "jon")
    phone.press("Archived (1)")
    has_chats(phone, GROUP)
    desktop.press("Unarchive")
    desktop.press("Close")
    has_chats(phone, GROUP, "jon")
    has_chats(jon, "ida", GROUP)


def test_the_badge_of_a_phone_falls_when_its_user_reads_on_the_desktop(push, desktop, phone, jon):
    def last_notification():
        return next(((one.get("body"), one["badge"]) for one in reversed(push.shown) if one["to"] == ADDRESS), None)

    request = {"method": "PUT", "headers": {"Content-Type": "application/json"}, "body": json.dumps({"address": ADDRESS})}
    assert phone.evaluate(f"fetch('/api/push', {json.dumps(request)}).then((answer) => answer.status)") == 200
    # Only the desktop can tell the service.
    phone.network(False)
    for text in ("one", "two"):
        jon.write(text)
    becomes("the notification", last_notification, ("jon: two", 2))
    desktop.enter("jon")
    becomes("the notification", last_notification, (None, 0))
    phone.network(True)
    phone.has_row("jon", "two")


def test_a_block_closes_the_direct_chat_and_hides_the_messages_in_groups_on_all_devices(desktop, phone, jon):
    desktop.act("two", "Block the sender")
    for device in (jon, desktop):
        becomes("the note in place of the text field", lambda device=device: device.count("#write:visible, #read-only:not(:visible)"), 0)
    becomes("the presence of the user who has blocked", lambda: jon.contents("#subtitle, #edge"), ["", ""])
    desktop.see("You have blocked jon.")
    jon.enter(GROUP)
    jon.write(MARKUP)
    phone.has_row(GROUP, "Blocked message", "1")
    phone.enter(GROUP)
    phone.ends_with("Blocked message")
    in_dialog(phone, "Account", "Unblock jon")
    phone.ends_with(MARKUP)
    desktop.write("peace")
    jon.has_row("ida", "peace", "1")
    becomes("the presence", lambda: desktop.contents("#subtitle"), ["online"])


def test_a_report_reaches_the_moderator_and_a_silenced_member_can_still_delete(messenger, phone, jon):
    phone.act(MARKUP, "Report")
    phone.fill("What is wrong with it?", "an attack")
    phone.press("Send the report")
    phone.see("A moderator will look at the message")
    phone.press("Close")
    reports = moderate(messenger, "reports")
    assert all(part in reports for part in (MARKUP, "an attack", "'sender': 'jon'")), reports
    moderate(messenger, "silence", "jon", jon.evaluate("location.hash").removeprefix("#chat/"))
    jon.see("You cannot write in this chat")
    jon.click("li[data-id] .more")
    assert jon.lines("#actions button:visible") == ["Delete for everyone"]
    jon.press("Delete for everyone")
    jon.press("Delete it")
    becomes("the messages", phone.texts, [])


def test_a_new_member_does_not_count_as_a_missing_reader_of_earlier_messages(messenger, phone, jon):
    jon.evaluate("location.hash = ''")
    Person(messenger, "kim")
    phone.write("before")
    becomes("the missing readers", lambda: phone.contents(".waiting"), ["1 unread"])
    phone.press("Details")
    phone.fill("Name of somebody to add", "kim")
    phone.key("Enter")
    becomes("the members", lambda: phone.count("#members li"), 3)
    phone.press("Close")
    phone.write("after")
    becomes("the missing readers", lambda: phone.contents(".waiting"), ["1 unread", "2 unread"])


def test_a_lost_phone_is_logged_out_and_forgets_everything(desktop, phone, jon):
    desktop.press("Account")
    desktop.press("Log out my other devices")
    desktop.press("Log them out")
    desktop.see("Your other devices are logged out")
    desktop.press("Close")
    has_forgotten_everything(phone)
    desktop.write("I have lost my phone")
    jon.has_row("ida", "I have lost my phone", "2")


def test_deleting_an_account_removes_its_messages_for_everybody(messenger, desktop, phone, jon):
    jon.enter("ida")
    jon.ends_with("one", "two", "peace", "I have lost my phone")
    desktop.press("Account")
    desktop.press("Delete my account")
    desktop.fill("Your password", "not the password")
    desktop.press("Delete for ever")
    desktop.see("Not deleted: wrong password")
    desktop.fill("Your password", PASSWORD)
    desktop.press("Delete for ever")
    has_forgotten_everything(desktop)
    becomes("the messages", jon.texts, ["one", "two"])
    wait_until("the memberships are gone", 30, lambda: not messenger.api.get("/users/ida/memberships")["memberships"])
    for device in (desktop, phone, jon):
        assert not device.faults(), f"the page says {device.faults()}"
