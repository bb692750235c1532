"""A browser with the page of the example messenger, in the terms of its user."""

from kit.browser import Page
from report import Failure, check, wait_until

PASSWORD = "correct horse"
ROWS = "[...document.querySelectorAll('#chats a')].map((row) => ['b', 'small', '.unread'].map((part) => row.querySelector(part)?.textContent ?? null))"
ON_SCREEN = """[...document.querySelectorAll('#new, li[data-id] .text')].filter((text) => {
  const [line, log] = [text.closest('li'), text.closest('#log')].map((element) => element.getBoundingClientRect());
  return line.bottom > log.top && line.top < log.bottom;
}).map((text) => text.textContent)"""


def becomes(what, read, expected, seconds=30):
    try:
        wait_until(what, seconds, lambda: read() == expected)
    except Failure as error:
        raise Failure(f"{what}: {str(read())[:2000]}, and not {str(expected)[:2000]}") from error


def has_forgotten_everything(device):
    device.see("Sign up")
    check(not device.evaluate("indexedDB.databases()") and device.evaluate("localStorage.length") == 0, "the browser keeps data")


class Device(Page):
    def __init__(self, url, before=(), scale=1):
        super().__init__(url, "body", before=before, scale=scale)
        self.intercept()

    def log_in(self, name, button="Log in"):
        self.open("")
        self.fill("Name", name)
        self.fill("Password", PASSWORD)
        self.press(button)
        self.see("Log out")

    def begin(self, name):
        """Returns the chat's topic."""
        self.fill("Name of a new chat", name)
        self.key("Enter")
        becomes("the title", lambda: self.contents("#title"), [name.removeprefix("@")])
        return self.evaluate("location.hash").removeprefix("#")

    def enter(self, name):
        self.evaluate("location.hash = ''")
        self.follow(name)
        becomes("the title", lambda: self.contents("#title"), [name])

    def write(self, text):
        self.fill("Message", text)
        self.key("Enter")

    def act(self, text, action):
        self.click(f"li[data-id]:has(.text:text-is('{text}')) .more")
        self.press(action)

    def texts(self):
        """Of the published messages."""
        return self.contents("li[data-id] .text")

    def ends_with(self, *texts):
        becomes("the last messages", lambda: self.texts()[-len(texts) :], list(texts))

    def on_screen(self):
        return self.evaluate(ON_SCREEN)

    def shows(self, *texts):
        becomes("the screen", lambda: [text for text in self.on_screen() if text in texts], list(texts))

    def has_row(self, name, preview, unread=None):
        becomes(f"the row of {name}", lambda: [row for row in self.evaluate(ROWS) if row[0] == name], [[name, preview, unread]])

    def faults(self):
        """Chromium also logs errors for the connections that a suite breaks. MQTT.js writes to a socket until its `close` event."""
        return [error for error in self.errors() if not error.startswith(("WebSocket connection to", "WebSocket is already in CLOSING or CLOSED state."))]

    def wait_until_quiet(self):
        """Forgets the traffic so far."""
        wait_until("the page has no traffic", 120, lambda: not self.traffic(), every=3)

    def scroll_to(self, top):
        self.evaluate(f"document.querySelector('#log').scrollTop = {top}")
