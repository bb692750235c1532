"""The inputs and actions that several tests of the dashboard share."""

from report import wait_until

PHONES = 60
MARKUP = "<img src=x onerror=alert(1)>"
QOS = ("0: at most once", "1: at least once", "2: exactly once")
HISTORY_TOPIC = f"kept/{MARKUP}"


def sign_in(page, key):
    page.fill("API key or token", key)
    page.press("Sign in")


def switch_to(page, key):
    page.click("#forget")
    sign_in(page, key)


def shows(page, names):
    """Waits until the first column of the list has exactly these entries."""
    wait_until(f"the list has {names}", 15, lambda: page.lines("main tbody td:first-child") == names)
