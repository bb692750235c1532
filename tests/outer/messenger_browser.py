"""Two people chat in browsers: one by keyboard in a wide window, one in a narrow and dark one, with a reload, and without a network for a while."""

import contextlib

from browser import Page
from messenger_service import PASSWORD
from report import check

MARKUP = "<img src=x onerror=alert(1)>"


def chat(service):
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
        check(anna.lines("#messages li") == ben.lines("#messages li"), "they see another order")
        check(ben.width() <= 390, f"the narrow page is {ben.width()} pixels wide")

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
        check(ben.count("#chats li") == 0, "the chat is still listed")
        ben.press("Log out")
        ben.see("Log in")


def write(page, text):
    page.fill("Message", text)
    page.key("Enter")
