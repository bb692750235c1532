"""Two people chat in browsers: Anna by keyboard in a wide window, and Ben in a narrow and dark one and on a laptop. Pages reload, and lose their network."""

import contextlib
import html
import re

from browser import Page
from messenger_history import LongChat, call
from messenger_phones import PushService
from messenger_service import PASSWORD, Person, Service
from nodes import http
from report import Failure, check, wait_until

MARKUP = "<img src=x onerror=alert(1)>"
DELETE = "#messages [name=delete]"
FAILED_CHECKS = re.compile(r'^magpie_publish_checks_total\{.*result="failed".*\} [1-9]', re.MULTILINE)
# The name, preview and unread count of a chat.
Row = tuple[str, str, str | None]


def chat(service: Service, long_chat: LongChat, push: PushService) -> None:
    with contextlib.closing(Page(service.url, "body")) as anna, contextlib.closing(Page(service.url, "body")) as ben:
        ben.resize(390)
        ben.dark()
        for page, name in ((anna, "anna"), (ben, "ben")):
            page.open("")
            page.fill("Name", name)
            page.fill("Password", PASSWORD)
            page.press("Sign up")
            page.see("Choose a chat, or begin one." if page is anna else "Log out")
        anna.fill("Name of a new chat", MARKUP)
        anna.key("Enter")
        anna.see("only you")
        check(anna.focused() == "Message", f"the focus is on {anna.focused()}")
        anna.press("only you")
        anna.fill("Name of somebody to add", "nobody")
        anna.press("Add")
        anna.see("there is nobody called nobody")
        anna.fill("Name of somebody to add", "ben")
        anna.press("Add")
        ben.press(MARKUP)
        ben.see("anna (online)")
        anna.see("ben (online)")
        write(anna, f"hello {MARKUP}")
        receive(ben, f"hello {MARKUP}")

        # What is written meanwhile, on both sides, arrives later, once.
        ben.network(False)
        ben.see("You are offline.")
        write(ben, "from the tunnel")
        ben.see("not sent yet")
        write(anna, "where are you?")
        receive(anna, "where are you?")
        ben.network(True)
        receive(ben, "where are you?")
        wait_until("the replay has ended", 15, lambda: ben.count("#status[hidden]") == 1)
        receive(anna, "from the tunnel")

        anna.reload()
        anna.press(MARKUP)
        receive(anna, "from the tunnel")
        write(ben, "still there?")
        receive(anna, "still there?")
        for page in (anna, ben):
            lines = page.lines("#messages li")
            found = [line.split("\n")[-1] for line in lines]
            check(sorted(found) == sorted([f"hello {MARKUP}", "from the tunnel", "where are you?", "still there?"]), f"the page shows {lines}")
            check(page.count("img") == 0, "a message became markup")
            check(page.errors() == [], f"the page says {page.errors()}")
        check(texts(anna) == texts(ben), "they see another order")
        check(ben.width() <= 390, f"the narrow page is {ben.width()} pixels wide")

        # Each page can delete only its user's messages. The other page drops the message at once, or when it is online again.
        check(anna.count(DELETE) == ben.count(DELETE) == 2, "a page offers to delete the other's messages")
        edit_and_react(anna, ben)
        ben.click("#messages li:last-child [name=delete]")
        for page in (anna, ben):
            wait_until("the deleted message is gone", 15, lambda page=page: len(texts(page)) == 3 and "still here?" not in texts(page))
        ben.network(False)
        anna.click("#messages li:first-child [name=delete]")
        wait_until("the second message is deleted", 15, lambda: len(texts(anna)) == 2)
        ben.network(True)
        wait_until("the other page has caught up", 15, lambda: texts(ben) == texts(anna))

        checked(service, anna, ben)
        with contextlib.closing(Page(service.url, "body")) as laptop:
            two_devices(service, push, anna, ben, laptop)
        scroll_back(anna, long_chat)

        # What did not work is told, and the chat goes on.
        ben.network(False)
        ben.press("Leave")
        ben.see("You are still in the chat")
        ben.press("All chats")
        ben.press("Log out")
        ben.see("You are still logged in")
        ben.network(True)
        ben.press(MARKUP)
        write(anna, "you are still here")
        receive(ben, "you are still here")
        ben.press("Leave")
        anna.see("only you")
        list_is(ben, ("anna", "anna: are you there?", None))
        ben.press("Log out")
        ben.see("Log in")


def edit_and_react(anna: Page, ben: Page) -> None:
    """Both show live, and after a reload, when history brings them before their original."""
    ben.click("#messages li:last-child [name=edit]")
    write(ben, "still here?")
    anna.click("#messages li:last-child [name=react]")

    def is_shown(page: Page) -> bool:
        lines = page.lines("#messages li")
        return len(lines) == 4 and all(part in lines[-1] for part in ("edited", "👍 1", "still here?"))

    wait_until("both pages show the edit and the reaction", 15, lambda: is_shown(anna) and is_shown(ben))
    anna.reload()
    anna.see("ben: still here?")
    anna.press(MARKUP)
    wait_until("history has the edit and the reaction", 15, lambda: is_shown(anna))


def checked(service: Service, anna: Page, ben: Page) -> None:
    """The page shows the reason of a denial, and retries a message until the service can check it."""
    write(anna, "x" * 4001)
    anna.see("a message is a text of 1 to 4,000 characters")
    anna.press("Close")
    service.programs[0].kill()
    try:
        write(anna, "checked later")
        nodes = service.cluster.nodes
        wait_until("a check has failed", 15, lambda: any(FAILED_CHECKS.search(http(node.http, "/metrics")[1]) for node in nodes))
        check("checked later" not in texts(ben), "a message is delivered without its check")
    finally:
        service.programs[0].start()
    receive(ben, "checked later")
    wait_until("both pages show the same", 15, lambda: texts(anna) == texts(ben))


def two_devices(service: Service, push: PushService, anna: Page, phone: Page, laptop: Page) -> None:
    """Ben's devices share the chat list, read markers and mutes. Anna sees his receipts. In the end, both have the group open again."""

    def lists_are(*rows: Row) -> None:
        for page in (phone, laptop):
            list_is(page, *rows)

    def notified() -> list[tuple[str, str]]:
        return [(one["title"], one["body"]) for one in push.shown if one["to"] == "bens-phone" and one["collapse_id"] == "chat/anna:ben"]

    laptop.open("")
    laptop.fill("Name", "ben")
    laptop.fill("Password", PASSWORD)
    laptop.press("Log in")
    phone.press("All chats")
    group = (MARKUP, "anna: checked later", None)
    lists_are(group)
    Person(service, "ben", "/api/login").ask("PUT", "/api/push", address="bens-phone")

    # A new one-to-one chat appears on both devices, first in the list. Unread messages are pushed, although Ben has no session.
    anna.fill("Name of a new chat", "@ben")
    anna.key("Enter")
    wait_until("the chat is open", 15, lambda: anna.lines("#title") == ["ben"])
    for text in ("one", MARKUP):
        write(anna, text)
    lists_are(("anna", f"anna: {MARKUP}", "2"), group)
    list_is(anna, ("ben", f"anna: {MARKUP}", None), group)
    wait_until("the phone is notified", 30, lambda: ("anna", f"anna: {MARKUP}") in notified())
    check(anna.contents(".receipt") == ["", ""], f"unread messages have the receipts {anna.contents('.receipt')}")

    # Reading on the laptop clears the count on the phone, and gives Anna receipts for those messages only.
    laptop.press("anna")
    lists_are(("anna", f"anna: {MARKUP}", None), group)
    laptop.press(MARKUP)
    write(anna, "are you there?")
    lists_are(("anna", "anna: are you there?", "1"), group)
    wait_until("two messages have receipts", 15, lambda: anna.contents(".receipt") == [", read by ben", ", read by ben", ""])

    # A device that was offline meanwhile catches up. Ben's own message moves the group up, and is not unread.
    phone.network(False)
    laptop.press("anna")
    wait_until("all messages have receipts", 15, lambda: anna.contents(".receipt") == [", read by ben"] * 3)
    laptop.press(MARKUP)
    write(laptop, "from the laptop")
    phone.network(True)
    lists_are((MARKUP, "ben: from the laptop", None), ("anna", "anna: are you there?", None))

    phone.press(MARKUP)
    phone.press("anna (online)")
    laptop.press("anna (online)")
    phone.press("Mute for a day")
    laptop.press("Unmute")
    wait_until("the mute has ended", 15, lambda: not any(row["muted_until_ms"] for row in call(service.cluster.nodes[0], "GET", "/users/ben/chats")["chats"]))
    phone.see("Mute for a day")
    anna.press(MARKUP)
    for page in (anna, phone, laptop):
        check(page.count("img") == 0, "a preview became markup")
        check(page.errors() == [], f"the page says {page.errors()}")


def list_is(page: Page, *rows: Row) -> None:
    try:
        wait_until(f"the list is {rows}", 15, lambda: chat_list(page) == list(rows))
    except Failure as error:
        raise Failure(f"{error}; it is {chat_list(page)}") from error


def chat_list(page: Page) -> list[Row]:
    """Parses one snapshot of the page, since the list can change between two commands."""
    markup = page.markup().partition('<ul id="chats">')[2].partition("</ul>")[0]
    buttons = re.findall(r'<button((?: [\w-]+="[^"]*")*)>([^<]*)(?:<small>([^<]*))?', markup)
    return [(html.unescape(name), html.unescape(preview), dict(re.findall(r'([\w-]+)="([^"]*)"', tag)).get("data-unread")) for tag, name, preview in buttons]


def scroll_back(page, long_chat):
    """Anna joins a long chat, has unread messages in it, and reads it."""

    def unread():
        return page.attribute("#chats li:first-child button", "data-unread")

    long_chat.owner.ask("POST", f"/api/chats/{long_chat.id}/members", names=["anna"])
    wait_until("messages before the join are not unread", 15, lambda: ("long chat", f"chronicler: {long_chat.messages[-1][2]}", None) in chat_list(page))
    long_chat.write(120)
    wait_until("the chat is unread", 15, lambda: unread() == "99+")
    page.press("long chat")
    for shown in (50, 100):
        wait_until(f"{shown} messages are shown", 15, lambda shown=shown: texts(page) == [text for *_, text in long_chat.messages[-shown:]])
        page.press("Earlier messages")
    wait_until("the open chat is read", 15, lambda: unread() is None)
    page.press(MARKUP)
    long_chat.write(3)
    wait_until("three messages are unread", 15, lambda: unread() == "3")
    check(page.errors() == [], f"the page says {page.errors()}")


def receive(page: Page, text: str) -> None:
    """Waits for the message in the open chat; the list has it too, as a preview."""
    wait_until(f"the chat shows {text}", 15, lambda: text in texts(page))


def texts(page):
    return [line.split("\n")[-1] for line in page.lines("#messages li")]


def write(page, text):
    page.fill("Message", text)
    page.key("Enter")
