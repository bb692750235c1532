"""Two people chat in browsers: one by keyboard in a wide window, one in a narrow and dark one, with a reload, and without a network for a while."""

import contextlib

from browser import Page
from messenger_service import PASSWORD
from report import check, wait_until

MARKUP = "<img src=x onerror=alert(1)>"


def chat(service, long_chat):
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
        ben.see(f"hello {MARKUP}")

        # What is written meanwhile, on both sides, arrives later, once.
        ben.network(False)
        ben.see("You are offline.")
        write(ben, "from the tunnel")
        ben.see("not sent yet")
        write(anna, "where are you?")
        anna.see("where are you?")
        ben.network(True)
        ben.see("where are you?")
        anna.see("from the tunnel")

        anna.reload()
        anna.press(MARKUP)
        anna.see("from the tunnel")
        write(ben, "still there?")
        anna.see("still there?")
        for page in (anna, ben):
            lines = page.lines("#messages li")
            found = [line.split("\n")[-1] for line in lines]
            check(sorted(found) == sorted([f"hello {MARKUP}", "from the tunnel", "where are you?", "still there?"]), f"the page shows {lines}")
            check(page.count("img") == 0, "a message became markup")
            check(page.errors() == [], f"the page says {page.errors()}")
        check(texts(anna) == texts(ben), "they see another order")
        check(ben.width() <= 390, f"the narrow page is {ben.width()} pixels wide")

        # Each page can delete only its user's messages. The other page drops the message at once, or when it is online again.
        check(anna.count("#messages button") == ben.count("#messages button") == 2, "a page offers to delete the other's messages")
        ben.click("#messages li:last-child button")
        for page in (anna, ben):
            wait_until("the deleted message is gone", 15, lambda page=page: len(texts(page)) == 3 and "still there?" not in texts(page))
        ben.network(False)
        anna.click("#messages li:first-child button")
        wait_until("the second message is deleted", 15, lambda: len(texts(anna)) == 2)
        ben.network(True)
        wait_until("the other page has caught up", 15, lambda: texts(ben) == texts(anna))

        scroll_back(anna, long_chat)

        # What did not work is told, and the chat goes on.
        ben.press("anna (online)")
        ben.press("Mute")
        ben.see("Unmute")
        ben.network(False)
        ben.press("Leave")
        ben.see("You are still in the chat")
        ben.press("All chats")
        ben.press("Log out")
        ben.see("You are still logged in")
        ben.network(True)
        ben.press(MARKUP)
        write(anna, "you are still here")
        ben.see("you are still here")
        ben.press("Leave")
        anna.see("only you")
        wait_until("the chat leaves the list", 15, lambda: ben.count("#chats li") == 0)
        ben.press("Log out")
        ben.see("Log in")


def scroll_back(page, long_chat):
    """Anna joins a long chat, reads it, and then has unread messages in it."""

    def unread():
        return page.attribute("#chats li:first-child button", "data-unread")

    long_chat.owner.ask("POST", f"/api/chats/{long_chat.id}/members", names=["anna"])
    wait_until("the chat is unread", 15, lambda: unread() == "99+")
    page.press("long chat")
    for shown in (50, 100):
        wait_until(f"{shown} messages are shown", 15, lambda shown=shown: texts(page) == [text for *_, text in long_chat.messages[-shown:]])
        page.press("Earlier messages")
    check(unread() is None, "the open chat is unread")
    page.press(MARKUP)
    long_chat.write(3)
    wait_until("three messages are unread", 15, lambda: unread() == "3")
    check(page.errors() == [], f"the page says {page.errors()}")


def texts(page):
    return [line.split("\n")[-1] for line in page.lines("#messages li")]


def write(page, text):
    page.fill("Message", text)
    page.key("Enter")
