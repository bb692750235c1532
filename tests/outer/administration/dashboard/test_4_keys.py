"""The dashboard's page of API keys, and the dashboard as keys of each scope see it."""

from dataclasses import replace

import pytest

from administration.dashboard.actions import MARKUP, sign_in, switch_to
from report import wait_until

pytestmark = pytest.mark.browser

# Everything that a read-only key may press in the views; none of these changes anything.
HARMLESS = {"Refresh", "Next", "Previous", "5 minutes", "1 hour", "24 hours", "Check access", "Start"}
# A text that each view shows once it has loaded. The addresses of the keys, messages, sinks and topic tree lead to the overview.
LOADED = {
    "overview": "node3", "clients": "phone-00", "client/phone-00": "chat/g/00", "subscriptions": "chat/g/00", "topics": "chat/g/00", "retained": MARKUP,
    "sessions": "phone-00", "users?search=NN": "anna", "user/anna": "chat/", "groups?user=anna": "chat/", "rules": "everybody", "bans": "client:noisy", "keys": "node3",
    "history": "kept/#", "messages": "node3", "sinks": "node3", "tree": "node3",
}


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
    assert key not in page.markup(), "the page still holds the key"
    return key, replace(node.api, token=key).get("/whoami")


def test_a_key_is_shown_once_works_and_is_revoked(page, nodes):
    key, known = add_key(page, nodes[0], "sensors", "publish: messages by HTTP", f"chat/#\n\n{MARKUP}/+\n")
    assert (known["name"], known["scope"], known["topics"]) == ("sensors", "publish", ["chat/#", f"{MARKUP}/+"]) and known["expires_ms"], f"the key is {known}"
    page.see(f"chat/#, {MARKUP}/+")
    assert page.count("img") == 0, "a topic filter became markup"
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
    replace(nodes[0].api, token=key).call("GET", "/whoami", status=401)


def test_a_read_only_key_can_change_nothing_and_is_signed_out_when_revoked(page, nodes):
    """Each list has a row, since rows carry the buttons."""
    nodes[0].ctl("user", "add", "anna", stdin="secret\n")
    nodes[0].ctl("acl", "add", "allow", "all", "#", "--yes")
    nodes[0].ctl("ban", "add", "client:noisy", "--yes")
    key, _ = add_key(page, nodes[0], "viewer", "read: monitoring and this dashboard")
    switch_to(page, key)
    page.see("Overview")
    assert page.lines("#who") == ["viewer (read-only)"] and "API keys" not in page.lines("nav a"), f"the frame shows {page.lines('header, nav')}"
    before = page.forbidden()
    for view, text in LOADED.items():
        page.open(view)
        page.see(text)
        buttons = set(page.lines("main button"))
        assert buttons <= HARMLESS, f"{view} offers {buttons - HARMLESS}"
    page.open("trace?topic=%23")
    page.press("Start")
    page.see("Tracing")
    assert "Show payloads" not in page.text(), "the trace offers payloads"
    assert page.forbidden() == before, f"the node refused {page.forbidden()}"

    nodes[1].api.call("DELETE", "/api-keys/viewer", status=204)
    page.see("You were signed out")
    assert page.text() == "" and page.count("nav a") == 0, f"behind the login, the page shows {page.text()!r}"
    sign_in(page, nodes[0].token)
    page.see("Show payloads")
