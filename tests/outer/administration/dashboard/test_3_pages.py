"""The dashboard's pages of traces, groups, top users and settings."""

import json
from urllib.parse import quote

import pytest

from administration.dashboard.actions import MARKUP, QOS, shows
from clients import mosquitto_pub
from kit.programs import run
from report import wait_until

pytestmark = pytest.mark.browser


def test_a_client_is_traced_on_another_node_and_the_trace_is_downloaded(page, nodes):
    page.open(f"client/{quote(MARKUP, safe='')}")
    page.follow("Trace this client")
    page.tick("Show payloads")
    page.press("Start")
    page.see("Tracing")
    mosquitto_pub(nodes[1].mqtt, 5, "other", "not traced", 1)
    run(["mosquitto_pub", "-p", nodes[2].mqtt, "-i", MARKUP, "-q", "1", "-t", f"t/{MARKUP}", "-m", f"{MARKUP} 1234567890123456789"], 20)
    page.see("DISCONNECT")
    page.press("Stop")
    page.see("Stopped.")
    sequence = ["CONNECT", "CONNACK", "PUBLISH", "PUBACK", "DISCONNECT"]
    shown = [packet for packet in reversed(page.lines("td[data-title=Packet]")) if packet != "–"]
    assert shown == sequence and set(page.lines("td[data-title=Node]")) == {"node3"}, f"the trace shows {page.text()!r}"
    assert page.lines("td pre") == [f"{MARKUP} 1234567890123456789"] and page.count("img") == 0, f"the payloads are {page.lines('td pre')}"
    saved = [json.loads(line).get("packet") for line in page.download("Download").splitlines()]
    assert list(filter(None, saved)) == sequence, f"the download has {saved}"
    page.fill("Topic filter", "a/#/b")
    page.press("Start")
    wait_until("an invalid filter is refused", 15, lambda: page.count("[role=alert]"))


def test_members_of_a_group_are_added_changed_and_removed(page, nodes):
    """A member is added on the page of the groups, and removed on the page of the user."""
    def stored():
        members = nodes[1].api.get("/memberships", filter=group)["memberships"]
        return [(member["user"], member["publish"], member["qos"]) for member in members]

    group = f"chat/{MARKUP}/#"
    page.open("groups")
    for user in (MARKUP, "anna"):
        page.press("Add a member")
        page.fill("User name", user)
        if user == MARKUP:
            page.fill("Group", group)
        page.press("Add")
        page.see(f"{user}")
    shows(page, [member for member, _, _ in stored()])
    page.press(f"Edit anna in {group}")
    page.tick("May publish")
    page.choose("Maximum QoS", QOS[2])
    page.press("Save")
    wait_until("the change is shown", 15, lambda: "yes" in page.lines("main tbody td"))
    assert sorted(stored()) == [(MARKUP, False, 1), ("anna", True, 2)] and page.count("img") == 0, f"the members are {stored()}"
    page.follow(MARKUP)
    page.press(f"Remove {MARKUP} from {group}")
    page.press("Remove")
    page.see("This user is in no group.")
    assert stored() == [("anna", True, 2)], f"the members are {stored()}"
    page.see("This user is in no chat.")
    nodes[1].api.call("PUT", "/users/cleo/memberships/chat%2F7", {"history": "none"})
    page.open("user/cleo")
    wait_until("the chat is shown", 15, lambda: page.lines("main section tbody td")[:2] == ["chat/7", "0"])


def test_the_heaviest_users_are_listed_and_their_names_stay_text(page, nodes):
    page.open("top")
    page.see("Top users")
    nodes[1].api.publish("heavy", "x" * (500 << 10), retain=True, sender=MARKUP)
    page.press("Refresh")
    cells = 'table[aria-label="Size of retained messages"] td'
    wait_until("the sender is listed first", 15, lambda: page.lines(cells)[:2] == [MARKUP, "500 KiB"])
    assert page.count("img") == 0, "a user name became markup"
    nodes[1].ctl("retained", "clear", "heavy")


def test_a_setting_is_changed_after_a_warning(page, nodes):
    page.open("settings")
    page.fill("Name or description contains", "cluster.message_hold_age")
    shows(page, ["cluster.message_hold_age"])
    page.press("Edit cluster.message_hold_age")
    page.fill("Value", "900d")
    page.press("Preview")
    page.see("queued messages beyond the new limit are deleted")
    page.press("Change")
    page.see("set for the cluster")
    assert "900d" in nodes[1].ctl("settings", "unset", "cluster.message_hold_age").stdout, "the value was not set"
