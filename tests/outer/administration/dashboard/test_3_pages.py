"""The dashboard's filters, trace and groups."""

import json
import subprocess
from urllib.parse import quote

from backend import post
from clients import mosquitto_pub
from nodes import http
from report import check, wait_until

MARKUP = "<img src=x onerror=alert(1)>"
QOS = ("0: at most once", "1: at least once", "2: exactly once")


def binary(node):
    return node.arguments[node.arguments.index("start") - 1]


def ctl(node, *arguments, given=""):
    command = [binary(node), "ctl", "--http", f"127.0.0.1:{node.http}", "--token-file", node.directory.with_name("token"), *arguments]
    done = subprocess.run(command, input=given, capture_output=True, text=True, timeout=60, check=False)
    check(done.returncode == 0, f"ctl {arguments}: {done.stderr}")
    return done.stdout


def filters(page, _):
    """Phone N is on node N mod 3, and all are on loopback."""
    page.open("overview")
    page.follow("Clients of node2")
    page.see("1 to 20 of 20")
    page.fill("Client id or user contains", "-1")
    shows(page, ["phone-10", "phone-13", "phone-16", "phone-19"])
    for address, rows in (("10.", 0), ("127.0.0.1:50000", 4), ("127.0.0.2", 0), ("127.0", 4), ("::1", 0), ("127.0.0.0/8", 4)):
        page.fill("Address or network", address)
        page.rows(rows)
    page.fill("Address or network", MARKUP)
    page.see(f'"{MARKUP}" is not an IP address')
    page.rows(0)
    page.open("sessions")
    page.fill("Client id contains", "E-5")
    page.choose("Node", "node1")
    shows(page, ["phone-51", "phone-54", "phone-57"])
    page.open("subscriptions")
    page.fill("Client id contains", "59")
    shows(page, ["phone-59"])


def shows(page, names):
    wait_until(f"the list has {names}", 15, lambda: page.lines("main tbody td:first-child") == names)


def top(page, nodes):
    page.open("top")
    page.see("Top users")
    post(nodes[1], {"topic": "heavy", "payload": "x" * (500 << 10), "qos": 1, "retain": True, "sender": MARKUP})
    page.press("Refresh")
    cells = 'table[aria-label="Size of retained messages"] td'
    wait_until("the sender is listed first", 15, lambda: page.lines(cells)[:2] == [MARKUP, "500 KiB"])
    check(page.count("img") == 0, "a user name became markup")
    ctl(nodes[1], "retained", "clear", "heavy")


def settings(page, nodes):
    page.open("settings")
    page.fill("Name or description contains", "cluster.message_hold_age")
    shows(page, ["cluster.message_hold_age"])
    page.press("Edit cluster.message_hold_age")
    page.fill("Value", "900d")
    page.press("Preview")
    page.see("queued messages beyond the new limit are deleted")
    page.press("Change")
    page.see("set for the cluster")
    check("900d" in ctl(nodes[1], "settings", "unset", "cluster.message_hold_age"), "the value was not set")


def trace(page, nodes):
    page.open(f"client/{quote(MARKUP, safe='')}")
    page.follow("Trace this client")
    page.tick("Show payloads")
    page.press("Start")
    page.see("Tracing")
    mosquitto_pub(nodes[1].mqtt, 5, "other", "not traced", 1)
    subprocess.run(["mosquitto_pub", "-p", str(nodes[2].mqtt), "-i", MARKUP, "-q", "1", "-t", f"t/{MARKUP}", "-m", f"{MARKUP} 1234567890123456789"], check=True, timeout=20)
    page.see("DISCONNECT")
    page.press("Stop")
    page.see("Stopped.")
    sequence = ["CONNECT", "CONNACK", "PUBLISH", "PUBACK", "DISCONNECT"]
    shown = [packet for packet in reversed(page.lines("td[data-title=Packet]")) if packet != "–"]
    check(shown == sequence and set(page.lines("td[data-title=Node]")) == {"node3"}, f"the trace shows {page.text()!r}")
    check(page.lines("td pre") == [f"{MARKUP} 1234567890123456789"] and page.count("img") == 0, f"the payloads are {page.lines('td pre')}")
    saved = [json.loads(line).get("packet") for line in page.download("Download").splitlines()]
    check(list(filter(None, saved)) == sequence, f"the download has {saved}")
    page.fill("Topic filter", "a/#/b")
    page.press("Start")
    wait_until("an invalid filter is refused", 15, lambda: page.count("[role=alert]"))


def groups(page, nodes):
    """A member is added on the page of the groups, and removed on the page of the user."""
    def stored():
        members = json.loads(http(nodes[1].http, f"/api/v1/memberships?filter={quote(group, safe='')}", token=nodes[1].token, seconds=15)[1])["memberships"]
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
    check(sorted(stored()) == [(MARKUP, False, 1), ("anna", True, 2)] and page.count("img") == 0, f"the members are {stored()}")
    page.follow(MARKUP)
    page.press(f"Remove {MARKUP} from {group}")
    page.press("Remove")
    page.see("This user is in no group.")
    check(stored() == [("anna", True, 2)], f"the members are {stored()}")
    page.see("This user is in no chat.")
    http(nodes[1].http, "/api/v1/users/cleo/memberships/chat%2F7", "PUT", token=nodes[1].token, seconds=15)
    page.open("user/cleo")
    wait_until("the chat is shown", 15, lambda: page.lines("main section tbody td")[:2] == ["chat/7", "0"])
