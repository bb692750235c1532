"""The example messenger as people use it: Anna has two tabs on a desktop, and Ben a phone and a laptop."""

import contextlib
import signal
import time

import pytest

from kit.chats import marker_path
from kit.messenger_page import Device, becomes
from messaging.messenger.service import Person
from report import wait_until

pytestmark = [pytest.mark.default, pytest.mark.browser, pytest.mark.story]

MARKUP = "<img src=x onerror=alert(1)>"
DIRECT = "chat/anna:ben"
KEEP_ALIVES = {"c000", "d000"}
# The broker knows no idempotency key of another client id, as if that key had expired.
AGE_THE_OUTBOX = """new Promise((resolve) => {
  indexedDB.open('magpiemq-chat').onsuccess = ({ target: { result: database } }) => {
    const transaction = database.transaction('records', 'readwrite');
    const aged = [];
    transaction.objectStore('records').openCursor().onsuccess = ({ target: { result: cursor } }) => {
      const attempt = cursor?.value.attempt && { ...cursor.value.attempt, clientId: 'ben-0000000000000000', time: Date.now() - 25 * 60000 };
      if (attempt) aged.push(cursor.update({ ...cursor.value, attempt }));
      cursor?.continue();
    };
    transaction.oncomplete = () => resolve(aged.length);
    database.close();
  };
})"""
STORED = """new Promise((resolve) => {
  indexedDB.open('magpiemq-chat').onsuccess = ({ target: { result: database } }) => {
    database.transaction('records').objectStore('records').getAll().onsuccess = ({ target }) => resolve(JSON.stringify(target.result));
    database.close();
  };
})"""


def browser(messenger):
    with contextlib.closing(Device(messenger.url)) as device:
        yield device


anna = pytest.fixture(browser, scope="module", name="anna")
phone = pytest.fixture(browser, scope="module", name="phone")
laptop = pytest.fixture(browser, scope="module", name="laptop")


@pytest.fixture(scope="module")
def group(messenger):
    """The topic of the group that Anna creates in the first test."""
    [topic] = {it["filter"] for it in messenger.api.get("/users/anna/memberships")["memberships"]} - {DIRECT}
    return topic


def test_a_group_has_members_presence_and_typing_and_shows_texts_as_text(anna, phone, laptop):
    phone.resize(390)
    phone.dark()
    anna.log_in("anna", "Sign up")
    phone.log_in("ben", "Sign up")
    laptop.log_in("ben")
    anna.begin(MARKUP)
    assert anna.focused() == "Message", f"the focus is on {anna.focused()}"
    anna.press("Details")
    for name, result in (("nobody", "there is nobody called nobody"), ("ben", "online")):
        anna.fill("Name of somebody to add", name)
        anna.key("Enter")
        anna.see(result)
    anna.key("Escape")
    anna.see("2 members, 1 online")
    phone.enter(MARKUP)
    phone.see("2 members, 1 online")
    anna.fill("Message", "hel")
    phone.see("anna is typing")
    anna.write(f"hello {MARKUP}")
    phone.ends_with(f"hello {MARKUP}")
    assert anna.count("#app img") == phone.count("#app img") == 0, "a text became markup"
    assert phone.width() <= 390, f"the phone's page is {phone.width()} pixels wide"


def test_two_devices_share_unread_counts_and_mutes_and_receipts_and_pushes_arrive(messenger, push, anna, phone, laptop):
    Person(messenger, "ben", "/api/login").ask("PUT", "/api/push", address="bens-phone")
    phone.follow("All chats")
    anna.begin("@ben")
    for text in ("one", "two"):
        anna.write(text)
    for device in (phone, laptop):
        device.has_row("anna", "two", "2")
    wait_until("the phone is notified", 30, lambda: any(one.get("body") == "anna: two" for one in push.shown))
    becomes("the second ticks", lambda: anna.contents(".receipt[title=Delivered]"), ["✓✓", "✓✓"])
    laptop.enter("anna")
    phone.has_row("anna", "two")
    becomes("the receipts", lambda: anna.contents(".receipt.read"), ["✓✓", "✓✓"])
    laptop.press("Details")
    laptop.press("Mute for a day")
    becomes("the muted chats", lambda: phone.contents(".muted b"), ["anna"])
    laptop.press("Unmute")
    becomes("the muted chats", lambda: phone.contents(".muted b"), [])
    laptop.press("Close")


def test_edits_replies_reactions_and_deletes_work_also_by_keyboard_and_while_offline(anna, phone, laptop):
    phone.network(False)
    anna.key("ArrowUp")
    assert anna.value("Message") == "two", "Up does not edit the last message"
    anna.write("three")
    laptop.ends_with("one", "three")
    laptop.act("three", "Reply")
    laptop.write("why?")
    anna.ends_with("why?")
    # By keyboard: from the field to the conversation, up to its second last message, and the first action.
    for key in ("Shift+Tab", "ArrowUp", "ArrowUp", "Enter", "Enter"):
        anna.key(key)
    anna.act("one", "Delete for everyone")
    anna.press("Delete it")
    phone.network(True)
    phone.enter("anna")
    for device in (anna, phone, laptop):
        parts = ("li[data-id] .text", "blockquote", ".reactions button")
        becomes("the chat", lambda device=device, parts=parts: [device.contents(part) for part in parts], [["three", "why?"], ["anna: three"], ["👍 1"]])
    assert phone.contents("li[data-id] .about")[0].startswith("edited"), "the edit is not marked"
    anna.press("👍 1")
    becomes("the reactions", lambda: phone.contents(".reactions button"), [])


def test_korean_input_loses_and_repeats_no_syllable(anna, phone):
    anna.fill("Message", "안녕하세")
    anna.compose("요")
    anna.evaluate("document.activeElement.dispatchEvent(new KeyboardEvent('keydown', { key: 'Enter', isComposing: true }))")
    assert anna.value("Message") == "안녕하세요", "the Enter that ends a syllable has sent the message"
    anna.insert("요")
    anna.key("Enter")
    anna.insert("반가워")
    anna.compose("요")
    anna.press("Send")
    phone.ends_with("안녕하세요", "반가워요")
    assert anna.value("Message") == "", f"{anna.value('Message')} is left in the field"


def test_drafts_stay_in_their_chat_and_a_refused_text_stays_and_blocks_nothing(anna, phone):
    anna.fill("Message", "for Ben only")
    anna.enter(MARKUP)
    assert anna.value("Message") == "", "a draft follows its user into another chat"
    anna.has_row("ben", "Draft: for Ben only")
    for text in ("가" * 30_000, "x" * 4001, "small"):
        anna.write(text)
    phone.has_row(MARKUP, "anna: small", "1")
    anna.reload()
    anna.see("Not sent: the message is too long")
    anna.see("Not sent: a message is a text of 1 to 4,000 characters")
    anna.click("li.failed:has-text('too long') [name=discard]")
    anna.press("Discard it")
    becomes("the refused messages", lambda: anna.count("li.failed"), 1)
    anna.press("Change")
    assert anna.value("Message") == "x" * 4001, "a denied text is lost"
    anna.write("shorter")
    anna.ends_with("small", "shorter")
    anna.enter("ben")
    assert anna.value("Message") == "for Ben only", "a reload loses a draft"


def test_a_message_is_published_once_after_a_lost_puback_and_25_minutes_offline(messenger, anna, phone):
    phone.deafen()
    phone.write("only once")
    anna.ends_with("only once")
    phone.network(False)
    phone.write("from the tunnel")
    becomes("the unsent messages", lambda: phone.count(".mine:not([data-id])"), 2)
    assert phone.evaluate(AGE_THE_OUTBOX) == 1, "the outbox has no attempt"
    phone.reload()
    phone.see("You are offline")
    becomes("the offline page", lambda: phone.contents(".text")[-3:], ["반가워요", "only once", "from the tunnel"])
    phone.network(True)
    phone.ends_with("반가워요", "only once", "from the tunnel")
    assert messenger.history(DIRECT)[-3:] == ["반가워요", "only once", "from the tunnel"], "a message is published twice"


def test_a_tab_sends_what_a_closed_tab_has_written(anna, phone):
    anna.tab(1)
    anna.open("")
    anna.enter("ben")
    anna.write("second tab")
    anna.ends_with("second tab")
    anna.network(False)
    anna.tab(0)
    anna.write("first tab, offline")
    anna.see("sending…")
    anna.tab(1)
    anna.closeTab(0)
    anna.write("second tab, offline")
    anna.see("first tab, offline")
    anna.network(True)
    for device in (anna, phone):
        device.ends_with("from the tunnel", "second tab", "first tab, offline", "second tab, offline")


def test_an_idle_tab_that_is_online_sends_what_a_closed_tab_has_written(messenger, anna, phone):
    anna.tab(1)
    anna.open("")
    anna.enter("ben")
    anna.evaluate("WebSocket.prototype.send = () => {}; null")
    anna.write("left behind")
    anna.see("sending…")
    assert "left behind" not in messenger.history(DIRECT), "the tab has sent its message itself"
    anna.tab(0)
    anna.closeTab(1)
    phone.ends_with("second tab, offline", "left behind")


@pytest.mark.long
def test_a_chat_opens_behind_many_reactions_and_offline_and_only_the_screen_is_read(messenger, group, phone, laptop):
    laptop.network(False)
    phone.follow("All chats")
    numbers = [str(number) for number in range(260)]
    ids = messenger.publish(group, numbers)
    messenger.publish(group, ["👍"] * 60, user_properties={"reacts-to": ids[-1], "magpie-quiet": "1"})
    messenger.api.call("PUT", marker_path("ben", group), {"read": ids[179]})
    laptop.network(True)
    for device in (laptop, phone):
        device.has_row(MARKUP, "cat: 259", "80")
    laptop.enter(MARKUP)
    laptop.ends_with("258", "259")

    def unread():
        return int((phone.contents(".unread") or [0])[0])

    wait_until("the messages on the screen are read", 30, lambda: unread() < 80)
    messenger.publish(group, ["out of sight"])
    laptop.ends_with("out of sight")
    time.sleep(1)
    assert unread() > 50, f"only {unread()} messages are unread, although the first unread ones are on the screen"
    while laptop.texts()[:1] != [f"hello {MARKUP}"]:
        count = len(laptop.texts())
        laptop.scroll_to(0)
        wait_until("earlier messages are loaded", 30, lambda count=count: len(laptop.texts()) > count)
    assert laptop.texts()[3:] == [*numbers, "out of sight"], "scrolling back has skipped or repeated messages"
    laptop.press("Newest message")
    becomes("the unread messages", unread, 0)
    laptop.network(False)
    laptop.reload()
    becomes("the offline chat", laptop.texts, [*numbers[-99:], "out of sight"])
    laptop.network(True)


def has_read_the_screen(messenger, group, laptop, ids):
    """Ben's marker at the broker is one of the messages on his laptop's screen. `ids` has the ids by text."""

    def marker():
        return next(row["read"] for row in messenger.api.chats("ben")["chats"] if row["topic"] == group)

    wait_until("the marker is on the screen", 30, lambda: marker() in map(ids.get, laptop.on_screen()))


def miss(messenger, group, devices, name, count):
    """Publishes while all devices are offline, and returns the ids by text when the first device's list has the last."""
    for device in devices:
        device.network(False)
    texts = [f"{name} {number}" for number in range(count)]
    ids = [one for start in range(0, count, 500) for one in messenger.publish(group, texts[start : start + 500])]
    for device in devices:
        device.network(True)
    devices[0].has_row(MARKUP, f"cat: {texts[-1]}", "99+")
    return dict(zip(texts, ids, strict=True))


@pytest.mark.long
def test_a_chat_opens_at_the_first_of_300_unread_messages_scrolls_and_jumps_to_a_quote(messenger, group, anna, phone, laptop):
    laptop.evaluate("location.hash = ''")
    ids = miss(messenger, group, (laptop, phone, anna), "unread", 300)
    wait_until("the newest messages are stored", 30, lambda: "unread 250" in laptop.evaluate(STORED))
    laptop.network(False)
    laptop.enter(MARKUP)
    laptop.ends_with("unread 299")
    laptop.network(True)
    laptop.shows("out of sight", "New messages", "unread 0")
    has_read_the_screen(messenger, group, laptop, ids)
    for top, end in ((0, 0), (100_000, -1)):
        text = laptop.texts()[end]
        laptop.scroll_to(top)
        wait_until("more messages are loaded", 30, lambda text=text, end=end: laptop.texts()[end] != text)
        laptop.shows(text)
    laptop.act("unread 40", "Reply")
    laptop.see("Replying to “unread 40”")
    laptop.write("an answer")
    laptop.shows("unread 299", "an answer")
    assert "unread 40" not in laptop.texts(), "the quoted message is among the newest"
    becomes("the quote", lambda: laptop.contents("blockquote"), ["cat: unread 40"])
    laptop.click("blockquote")
    laptop.shows("unread 39", "unread 40", "unread 41")
    laptop.press("Newest message")
    laptop.shows("an answer")


@pytest.mark.long
def test_an_open_chat_keeps_its_place_and_its_marker_while_it_catches_up(messenger, group, anna, phone, laptop):
    last = {"goodnight": messenger.publish(group, ["goodnight"])[0]}
    has_read_the_screen(messenger, group, laptop, last)
    screen = laptop.on_screen()
    *_, newest = miss(messenger, group, (laptop, phone, anna), "missed", 1300)
    wait_until("the chat has caught up", 60, lambda: not laptop.traffic() and laptop.contents("#new + li .text") == ["missed 0"], every=1)
    laptop.shows(*screen[2:])
    has_read_the_screen(messenger, group, laptop, last)
    laptop.press("Newest message")
    laptop.shows(newest)
    phone.has_row(MARKUP, f"cat: {newest}")


@pytest.mark.long
def test_a_mention_pushes_through_a_mute_and_clearing_reaches_only_the_users_devices(push, anna, phone, laptop):
    laptop.enter("anna")
    laptop.press("Details")
    laptop.press("Mute for a day")
    becomes("the muted chats", lambda: phone.contents(".muted b"), ["anna"])
    laptop.enter(MARKUP)
    anna.write("mail@ben")
    phone.has_row("anna", "mail@ben", "1")
    anna.write("@Ben, ask @nobody")
    phone.has_row("anna", "@Ben, ask @nobody", "@ 2")
    wait_until("the phone is notified", 30, lambda: any(one.get("body") == "anna: @Ben, ask @nobody" for one in push.shown))
    for device in (phone, laptop):
        device.enter("anna")
        becomes("the mentions", lambda device=device: device.contents(".mentions-me .text"), ["@Ben, ask @nobody"])
    for button in ("Details", "Unmute", "Clear chat", "Clear for me"):
        phone.press(button)
    becomes("the cleared chat", lambda: phone.texts() + laptop.texts(), [])
    anna.write("a new start")
    for device in (phone, laptop):
        becomes("the cleared chat", device.texts, ["a new start"])
    anna.ends_with("@Ben, ask @nobody", "a new start")
    phone.follow("All chats")
    laptop.enter(MARKUP)


@pytest.mark.long
def test_with_200_chats_ten_messages_cost_under_10_kb_and_an_idle_page_only_pings(messenger, anna, phone):
    topics = [f"chat/ben:user{number}" for number in range(200)]
    messenger.api.call("POST", "/memberships", {"add": [{"user": "ben", "filter": topic, "receipts": True} for topic in topics]})
    becomes("the chats", lambda: phone.count("#chats a"), 202)
    # A list that overlapped the messages would make the chats catch up during the measurement.
    phone.wait_until_quiet()
    messenger.api.call("POST", "/publish", {"messages": [{"topic": topic, "payload": "hello"} for topic in topics]})
    becomes("the unread chats", lambda: phone.count(".unread"), 200)
    phone.enter("anna")
    becomes("the presence", lambda: phone.contents("#subtitle"), ["online"])
    phone.wait_until_quiet()
    for number in range(10):
        anna.write(f"short {number}")
        phone.ends_with(f"short {number}")
    becomes("the receipts", lambda: anna.count(".receipt:not(.read)"), 0)
    time.sleep(2)
    traffic = phone.traffic()
    size = sum(size for _, size in traffic)
    assert size < 10_000 and all(size for _, size in traffic), f"ten messages cost {size} bytes: {traffic}"
    idle = []
    wait_until("a keep-alive", 60, lambda: idle.extend(phone.traffic()) or "d000" in dict(idle), every=1)
    assert {kind for kind, _ in idle} == KEEP_ALIVES, f"an idle page has the traffic {idle}"
    print(f"{size} bytes")


def test_the_chat_continues_when_its_node_is_killed(messenger, anna, phone):
    [url] = phone.sockets()
    last = anna.texts()[-1]
    messenger.signal_nodes([messenger.node_number(url)], signal.SIGKILL)
    phone.write("still here")
    anna.ends_with(last, "still here")
    anna.write("so am I")
    phone.ends_with(last, "still here", "so am I")


def test_leaving_and_logging_out_remove_the_messages_from_the_browser(anna, phone, laptop):
    laptop.enter(MARKUP)
    phone.enter(MARKUP)
    phone.network(False)
    phone.press("Details")
    phone.press("Leave")
    phone.press("Leave the group")
    phone.see("You are still in the chat")
    phone.network(True)
    phone.press("Leave")
    phone.press("Leave the group")
    becomes("the laptop's chat", lambda: (laptop.texts(), laptop.contents("#edge")), ([], ["You are not in this chat."]))
    # The request itself is answered only when the killed node has been declared down.
    becomes("the phone's open chat", lambda: phone.evaluate("location.hash"), "")
    for device in (anna, phone, laptop):
        assert not device.faults(), f"the page says {device.faults()}"
    # The other tab has an unsent text, and is next in line to write the cache.
    phone.tab(1)
    phone.open("")
    phone.enter("anna")
    phone.write("x" * 4001)
    phone.see("Not sent: ")
    anna.write("goodbye")
    phone.ends_with("goodbye")
    phone.tab(0)
    phone.press("Log out")
    phone.press("Log out anyway")
    for tab in (0, 1):
        phone.tab(tab)
        phone.see("Sign up")
    stored = phone.evaluate("indexedDB.databases()")
    assert not stored and phone.evaluate("localStorage.length") == 0, "the browser keeps data after the logout"


def test_ctrl_c_stops_everything_and_the_next_run_has_the_same_chats(messenger):
    messenger.stop()
    (messenger.home / "api.key").unlink()
    messenger.start()
    with contextlib.closing(Device(messenger.url)) as anna:
        anna.log_in("anna")
        anna.begin("@ben")
        anna.write("again")
        anna.ends_with("goodbye", "again")
