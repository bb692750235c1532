"""The dashboard's page of API keys, and the dashboard as keys of each scope see it."""

import json

from dashboard_pages import MARKUP, ctl
from nodes import http
from report import check, wait_until

LOGIN = "API key or token"
# Everything that a read-only key may press in the views; none of these changes anything.
HARMLESS = {"Refresh", "Next", "Previous", "5 minutes", "1 hour", "24 hours", "Check access", "Start"}
# A text that each view shows once it has loaded. The addresses of the keys, messages and sinks lead to the overview.
LOADED = {
    "overview": "node3", "clients": "phone-00", "client/phone-00": "chat/g/00", "subscriptions": "chat/g/00", "topics": "chat/g/00", "retained": MARKUP,
    "sessions": "phone-00", "users?search=NN": "anna", "user/anna": "chat/", "groups?user=anna": "chat/", "rules": "everybody", "bans": "client:noisy", "keys": "node3",
    "history": "kept/#", "messages": "node3", "sinks": "node3",
}


def sign_in(page, key):
    page.fill(LOGIN, key)
    page.press("Sign in")


def switch_to(page, key):
    page.click("#forget")
    sign_in(page, key)


def add_key(page, node, name, scope, topics=None):
    """Returns the key as the page shows it, and what the node knows of it."""
    page.open("keys")
    page.press("Add a key")
    page.fill("Name", name)
    page.choose("Scope", scope)
    if topics:
        page.fill("Topic filters", topics)
        page.choose("Expires", "in 7 days")
    page.press("Add")
    page.see("it cannot be shown again")
    key = page.value("Key")
    page.press("Copy")
    page.see("Copied.")
    page.press("Done")
    page.see(name)
    check(key not in page.markup(), "the page still holds the key")
    status, body = http(node.http, "/api/v1/whoami", token=key)
    check(status == 200, f"the key that was shown gets {status} {body}")
    return key, json.loads(body)


def add_and_revoke(page, nodes):
    key, known = add_key(page, nodes[0], "sensors", "publish: messages by HTTP", f"chat/#\n\n{MARKUP}/+\n")
    check((known["name"], known["scope"], known["topics"]) == ("sensors", "publish", ["chat/#", f"{MARKUP}/+"]) and known["expires_ms"], f"the key is {known}")
    page.see(f"chat/#, {MARKUP}/+")
    check(page.count("img") == 0, "a topic filter became markup")
    page.press("Add a key")
    page.fill("Name", MARKUP)
    page.press("Add")
    wait_until("an invalid name is refused", 15, lambda: page.count("dialog [role=alert]"))
    page.press("Cancel")

    switch_to(page, key)
    page.see("The key sensors has the scope publish. The dashboard needs read or admin.")
    sign_in(page, nodes[0].token)
    page.press("Revoke sensors")
    page.press("Revoke")
    page.see("There are no API keys.")
    check(http(nodes[0].http, "/api/v1/whoami", token=key)[0] == 401, "a revoked key still works")


def read_only(page, nodes):
    """Each list has a row, since rows carry the buttons."""
    ctl(nodes[0], "user", "add", "anna", given="secret\n")
    ctl(nodes[0], "acl", "add", "allow", "all", "#", "--yes")
    ctl(nodes[0], "ban", "add", "client:noisy", "--yes")
    key, _ = add_key(page, nodes[0], "viewer", "read: monitoring and this dashboard")
    switch_to(page, key)
    page.see("Overview")
    check(page.lines("#who") == ["viewer (read-only)"] and "API keys" not in page.lines("nav a"), f"the frame shows {page.lines('header, nav')}")
    before = page.forbidden()
    for view, text in LOADED.items():
        page.open(view)
        page.see(text)
        buttons = set(page.lines("main button"))
        check(buttons <= HARMLESS, f"{view} offers {buttons - HARMLESS}")
    page.open("trace?topic=%23")
    page.press("Start")
    page.see("Tracing")
    check("Show payloads" not in page.text(), "the trace offers payloads")
    check(page.forbidden() == before, f"the node refused {page.forbidden()}")

    check(http(nodes[1].http, "/api/v1/api-keys/viewer", "DELETE", token=nodes[1].token, seconds=15)[0] == 204, "the key is not revoked")
    page.see("You were signed out")
    check(page.text() == "" and page.count("nav a") == 0, f"behind the login, the page shows {page.text()!r}")
    sign_in(page, nodes[0].token)
    page.see("Show payloads")
