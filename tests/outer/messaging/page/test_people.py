"""The example messenger as people use it: Anna has two tabs on a desktop, and Ben a phone and a laptop.

    tests/outer/page --magpie target/debug/magpie
"""

import argparse
import contextlib
import sys
import tempfile
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

from device import Device, becomes
from launch import Messenger

from messenger_phones import PushService
from messenger_service import Person
from report import Suite, check, wait_until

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


class People:
    def __init__(self, messenger, push, anna, phone, laptop):
        self.messenger, self.push, self.anna, self.phone, self.laptop = messenger, push, anna, phone, laptop

    def meet(self):
        anna, phone, laptop = self.anna, self.phone, self.laptop
        phone.resize(390)
        phone.dark()
        anna.log_in("anna", "Sign up")
        phone.log_in("ben", "Sign up")
        laptop.log_in("ben")
        self.group = anna.begin(MARKUP)
        check(anna.focused() == "Message", f"the focus is on {anna.focused()}")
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
        check(anna.count("#app img") == phone.count("#app img") == 0, "a text became markup")
        check(phone.width() <= 390, f"the phone's page is {phone.width()} pixels wide")

    def share_markers(self):
        anna, phone, laptop = self.anna, self.phone, self.laptop
        Person(self.messenger, "ben", "/api/login").ask("PUT", "/api/push", address="bens-phone")
        phone.follow("All chats")
        anna.begin("@ben")
        for text in ("one", "two"):
            anna.write(text)
        for device in (phone, laptop):
            device.has_row("anna", "two", "2")
        wait_until("the phone is notified", 30, lambda: any(one["body"] == "anna: two" for one in self.push.shown))
        check(anna.contents(".receipt") == ["✓", "✓"], f"unread messages have the receipts {anna.contents('.receipt')}")
        laptop.enter("anna")
        phone.has_row("anna", "two")
        becomes("the receipts", lambda: anna.contents(".receipt"), ["✓✓", "✓✓"])
        laptop.press("Details")
        laptop.press("Mute for a day")
        becomes("the muted chats", lambda: phone.contents(".muted b"), ["anna"])
        laptop.press("Unmute")
        becomes("the muted chats", lambda: phone.contents(".muted b"), [])
        laptop.press("Close")

    def amend(self):
        anna, phone, laptop = self.anna, self.phone, self.laptop
        phone.network(False)
        anna.key("ArrowUp")
        check(anna.value("Message") == "two", "Up does not edit the last message")
        anna.write("three")
        laptop.ends_with("one", "three")
        laptop.act("three", "Reply")
        laptop.write("why?")
        anna.ends_with("why?")
        # By keyboard: from the field to the conversation, up to its second last message, and the first action.
        for key in ("Shift+Tab", "ArrowUp", "ArrowUp", "Enter", "Enter"):
            anna.key(key)
        anna.act("one", "Delete for everyone")
        phone.network(True)
        phone.enter("anna")
        for device in (anna, phone, laptop):
            parts = ("li[data-id] .text", "blockquote", ".reactions button")
            becomes("the chat", lambda device=device, parts=parts: [device.contents(part) for part in parts], [["three", "why?"], ["anna: three"], ["👍 1"]])
        check(phone.contents("li[data-id] .about")[0].startswith("edited"), "the edit is not marked")
        anna.press("👍 1")
        becomes("the reactions", lambda: phone.contents(".reactions button"), [])

    def write_korean(self):
        anna = self.anna
        anna.fill("Message", "안녕하세")
        anna.compose("요")
        anna.evaluate("document.activeElement.dispatchEvent(new KeyboardEvent('keydown', { key: 'Enter', isComposing: true }))")
        check(anna.value("Message") == "안녕하세요", "the Enter that ends a syllable has sent the message")
        anna.insert("요")
        anna.key("Enter")
        anna.insert("반가워")
        anna.compose("요")
        anna.press("Send")
        self.phone.ends_with("안녕하세요", "반가워요")
        check(anna.value("Message") == "", f"{anna.value('Message')} is left in the field")

    def keep_texts(self):
        anna = self.anna
        anna.fill("Message", "for Ben only")
        anna.enter(MARKUP)
        check(anna.value("Message") == "", "a draft follows its user into another chat")
        anna.has_row("ben", "Draft: for Ben only")
        for text in ("가" * 30_000, "x" * 4001, "small"):
            anna.write(text)
        self.phone.has_row(MARKUP, "anna: small", "1")
        anna.reload()
        anna.see("the broker accepts 65536")
        anna.see("a message is a text of 1 to 4,000 characters")
        anna.click("li.failed:has-text('65536') [name=discard]")
        anna.press("Change")
        check(anna.value("Message") == "x" * 4001, "a denied text is lost")
        anna.write("shorter")
        anna.ends_with("small", "shorter")
        anna.enter("ben")
        check(anna.value("Message") == "for Ben only", "a reload loses a draft")

    def lose_a_puback(self):
        phone = self.phone
        phone.deafen()
        phone.write("only once")
        self.anna.ends_with("only once")
        phone.network(False)
        phone.write("from the tunnel")
        becomes("the unsent messages", lambda: phone.count(".mine:not([data-id])"), 2)
        check(phone.evaluate(AGE_THE_OUTBOX) == 1, "the outbox has no attempt")
        phone.reload()
        phone.see("You are offline")
        becomes("the offline page", lambda: phone.contents(".text")[-3:], ["반가워요", "only once", "from the tunnel"])
        phone.network(True)
        phone.ends_with("반가워요", "only once", "from the tunnel")
        check(self.messenger.history(DIRECT)[-3:] == ["반가워요", "only once", "from the tunnel"], "a message is published twice")

    def use_two_tabs(self):
        anna = self.anna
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
        for device in (anna, self.phone):
            device.ends_with("from the tunnel", "second tab", "first tab, offline", "second tab, offline")

    def adopt_while_idle(self):
        anna = self.anna
        anna.tab(1)
        anna.open("")
        anna.enter("ben")
        anna.evaluate("WebSocket.prototype.send = () => {}; null")
        anna.write("left behind")
        anna.see("sending…")
        check("left behind" not in self.messenger.history(DIRECT), "the tab has sent its message itself")
        anna.tab(0)
        anna.closeTab(1)
        self.phone.ends_with("second tab, offline", "left behind")

    def scroll(self):
        laptop, messenger = self.laptop, self.messenger
        laptop.network(False)
        self.phone.follow("All chats")
        numbers = [str(number) for number in range(260)]
        ids = messenger.publish(self.group, numbers)
        messenger.publish(self.group, ["👍"] * 60, user_properties={"reacts-to": ids[-1], "magpie-quiet": "1"})
        messenger.call("PUT", f"/users/ben/chats/{self.group.replace('/', '%2F')}", {"read": ids[179]})
        laptop.network(True)
        for device in (laptop, self.phone):
            device.has_row(MARKUP, "cat: 259", "80")
        laptop.enter(MARKUP)
        laptop.ends_with("258", "259")

        def unread():
            return int((self.phone.contents(".unread") or [0])[0])

        wait_until("the messages on the screen are read", 30, lambda: unread() < 80)
        messenger.publish(self.group, ["out of sight"])
        laptop.ends_with("out of sight")
        time.sleep(1)
        check(unread() > 50, f"only {unread()} messages are unread, although the first unread ones are on the screen")
        while laptop.texts()[:1] != [f"hello {MARKUP}"]:
            count = len(laptop.texts())
            laptop.scroll_to(0)
            wait_until("earlier messages are loaded", 30, lambda count=count: len(laptop.texts()) > count)
        check(laptop.texts()[3:] == [*numbers, "out of sight"], "scrolling back has skipped or repeated messages")
        laptop.press("Newest message")
        becomes("the unread messages", unread, 0)
        laptop.network(False)
        laptop.reload()
        becomes("the offline chat", laptop.texts, [*numbers[-99:], "out of sight"])
        laptop.network(True)

    def has_read_the_screen(self, ids):
        """Ben's marker at the broker is one of the messages on his laptop's screen. `ids` has the ids by text."""

        def marker():
            return next(row["read"] for row in self.messenger.call("GET", "/users/ben/chats")["chats"] if row["topic"] == self.group)

        wait_until("the marker is on the screen", 30, lambda: marker() in map(ids.get, self.laptop.on_screen()))

    def miss(self, name, count):
        """Publishes while all devices are offline, and returns the ids by text when the laptop's list has the last."""
        devices = (self.laptop, self.phone, self.anna)
        for device in devices:
            device.network(False)
        texts = [f"{name} {number}" for number in range(count)]
        ids = [one for start in range(0, count, 500) for one in self.messenger.publish(self.group, texts[start : start + 500])]
        for device in devices:
            device.network(True)
        self.laptop.has_row(MARKUP, f"cat: {texts[-1]}", "99+")
        return dict(zip(texts, ids, strict=True))

    def open_old_messages(self):
        laptop = self.laptop
        laptop.evaluate("location.hash = ''")
        ids = self.miss("unread", 300)
        wait_until("the newest messages are stored", 30, lambda: "unread 250" in laptop.evaluate(STORED))
        laptop.network(False)
        laptop.enter(MARKUP)
        laptop.ends_with("unread 299")
        laptop.network(True)
        laptop.shows("out of sight", "New messages", "unread 0")
        self.has_read_the_screen(ids)
        for top, end in ((0, 0), (100_000, -1)):
            text = laptop.texts()[end]
            laptop.scroll_to(top)
            wait_until("more messages are loaded", 30, lambda text=text, end=end: laptop.texts()[end] != text)
            laptop.shows(text)
        laptop.act("unread 40", "Reply")
        laptop.see("Replying to “unread 40”")
        laptop.write("an answer")
        laptop.shows("unread 299", "an answer")
        check("unread 40" not in laptop.texts(), "the quoted message is among the newest")
        becomes("the quote", lambda: laptop.contents("blockquote"), ["cat: unread 40"])
        laptop.click("blockquote")
        laptop.shows("unread 39", "unread 40", "unread 41")
        laptop.press("Newest message")
        laptop.shows("an answer")

    def catch_up(self, count):
        laptop = self.laptop
        last = {"goodnight": self.messenger.publish(self.group, ["goodnight"])[0]}
        self.has_read_the_screen(last)
        screen = laptop.on_screen()
        *_, newest = self.miss("missed", count)
        wait_until("the chat has caught up", 60, lambda: not laptop.traffic() and laptop.contents("#new + li .text") == ["missed 0"], every=1)
        laptop.shows(*screen[2:])
        self.has_read_the_screen(last)
        laptop.press("Newest message")
        laptop.shows(newest)
        self.phone.has_row(MARKUP, f"cat: {newest}")

    def mention_and_clear(self):
        anna, phone, laptop = self.anna, self.phone, self.laptop
        laptop.enter("anna")
        laptop.press("Details")
        laptop.press("Mute for a day")
        becomes("the muted chats", lambda: phone.contents(".muted b"), ["anna"])
        laptop.enter(MARKUP)
        anna.write("mail@ben")
        phone.has_row("anna", "mail@ben", "1")
        anna.write("@Ben, ask @nobody")
        phone.has_row("anna", "@Ben, ask @nobody", "@ 2")
        wait_until("the phone is notified", 30, lambda: any(one["body"] == "anna: @Ben, ask @nobody" for one in self.push.shown))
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

    def measure(self):
        anna, phone, messenger = self.anna, self.phone, self.messenger
        topics = [f"chat/ben:user{number}" for number in range(200)]
        messenger.call("POST", "/memberships", {"add": [{"user": "ben", "filter": topic, "receipts": True} for topic in topics]})
        becomes("the chats", lambda: phone.count("#chats a"), 202)
        # A list that overlapped the messages would make the chats catch up during the measurement.
        phone.wait_until_quiet()
        messenger.call("POST", "/publish", {"messages": [{"topic": topic, "payload": "hello"} for topic in topics]})
        becomes("the unread chats", lambda: phone.count(".unread"), 200)
        phone.enter("anna")
        becomes("the presence", lambda: phone.contents("#subtitle"), ["online"])
        phone.wait_until_quiet()
        for number in range(10):
            anna.write(f"short {number}")
            phone.ends_with(f"short {number}")
        becomes("the receipts", lambda: set(anna.contents(".receipt")), {"✓✓"})
        time.sleep(2)
        traffic = phone.traffic()
        size = sum(size for _, size in traffic)
        check(size < 10_000 and all(size for _, size in traffic), f"ten messages cost {size} bytes: {traffic}")
        idle = []
        wait_until("a keep-alive", 60, lambda: idle.extend(phone.traffic()) or "d000" in dict(idle), every=1)
        check({kind for kind, _ in idle} == KEEP_ALIVES, f"an idle page has the traffic {idle}")
        return f"{size} bytes"

    def lose_a_node(self):
        [url] = self.phone.sockets()
        self.messenger.kill_node(url)
        self.phone.write("still here")
        self.anna.ends_with("short 9", "still here")
        self.anna.write("so am I")
        self.phone.ends_with("short 9", "still here", "so am I")

    def part(self):
        anna, phone = self.anna, self.phone
        phone.enter(MARKUP)
        phone.network(False)
        phone.press("Details")
        phone.press("Leave")
        phone.see("You are still in the chat")
        phone.network(True)
        phone.press("Leave")
        becomes("the laptop's chat", lambda: (self.laptop.texts(), self.laptop.contents("#edge")), ([], ["You are not in this chat."]))
        # The request itself is answered only when the killed node has been declared down.
        becomes("the phone's open chat", lambda: phone.evaluate("location.hash"), "")
        # Chromium logs these for the connections that this suite breaks. MQTT.js writes to a socket until its `close` event.
        broken = ("WebSocket connection to", "WebSocket is already in CLOSING or CLOSED state.")
        for device in (anna, phone, self.laptop):
            errors = [error for error in device.errors() if not error.startswith(broken)]
            check(not errors, f"the page says {errors}")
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
        check(not stored and phone.evaluate("localStorage.length") == 0, "the browser keeps data after the logout")


def refuse_mistakes(messenger):
    check("already running" in messenger.refusal(), "a second run is not recognized")
    check("is in use" in messenger.refusal("--data-dir", messenger.home / "other"), "a used port is not named")
    check("is not a program" in messenger.refusal("--magpie", "/nonexistent"), "a missing broker is not named")


def repeat(messenger):
    messenger.stop()
    (messenger.home / "api.key").unlink()
    messenger.start()
    with contextlib.closing(Device(messenger.url)) as anna:
        anna.log_in("anna")
        anna.begin("@ben")
        anna.write("again")
        anna.ends_with("goodbye", "again")
    messenger.stop()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", required=True, help="the binary")
    parser.add_argument("--seed", type=int)
    parser.add_argument("--long", action="store_true", help="catch up on more messages than an open chat holds")
    arguments = parser.parse_args()
    suite = Suite("page", arguments.seed)
    with contextlib.ExitStack() as ends:
        home = Path(ends.enter_context(tempfile.TemporaryDirectory(prefix="magpie-outer-")))
        push = ends.enter_context(contextlib.closing(PushService()))
        messenger = Messenger(Path(arguments.magpie).resolve(), home, push.url)
        ends.callback(messenger.stop)
        if not suite.step("one command sets it up and starts it", messenger.start):
            return suite.end()
        suite.step("it names an operator's mistakes", refuse_mistakes, messenger)
        people = People(messenger, push, *(ends.enter_context(contextlib.closing(Device(messenger.url))) for _ in range(3)))
        steps = (
            ("a group has members, presence and typing, and shows texts as text", people.meet),
            ("two devices share unread counts and mutes; receipts and pushes arrive", people.share_markers),
            ("edits, replies, reactions and deletes, also by keyboard and while offline", people.amend),
            ("Korean input loses and repeats no syllable", people.write_korean),
            ("drafts stay in their chat; a large or denied text stays, and blocks nothing", people.keep_texts),
            ("a message is published once after a lost PUBACK and 25 minutes offline", people.lose_a_puback),
            ("a tab sends what a closed tab has written", people.use_two_tabs),
            ("an idle tab that is online sends it too", people.adopt_while_idle),
            ("a chat opens behind many reactions and offline; only what was on the screen is read", people.scroll),
            ("a chat opens at the first of 300 unread messages, scrolls both ways, and jumps to an old quote", people.open_old_messages),
            ("an open chat keeps its place and its marker while it catches up", lambda: people.catch_up(1300 if arguments.long else 380)),
            ("a mention shows in the list and pushes through a mute; clearing reaches only the user's devices", people.mention_and_clear),
            ("with 200 chats, ten messages cost under 10 kB, and an idle page sends only keep-alives", people.measure),
            ("the chat continues when its node is killed", people.lose_a_node),
            ("leaving and logging out remove the messages from the browser", people.part),
            ("Ctrl-C stops everything, and the next run has the same chats", lambda: repeat(messenger)),
        )
        # Each step continues where the previous one has ended.
        all(suite.step(name, step) for name, step in steps)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
