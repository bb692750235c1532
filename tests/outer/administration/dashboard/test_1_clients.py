"""The login, the lists of clients, access control, and the test client."""

import contextlib
import subprocess

import pytest

import packets
from administration.dashboard.actions import MARKUP, PHONES, QOS, shows, sign_in
from clients import MosquittoSub, mosquitto_pub
from kit.api import path
from kit.browser import Page
from kit.mqtt.blocking import Client
from kit.programs import run
from report import wait_until

pytestmark = pytest.mark.browser


def test_the_page_asks_for_the_token_also_after_a_wrong_one(nodes):
    with contextlib.closing(Page(f"http://127.0.0.1:{nodes[0].http}/")) as page:
        page.open("overview")
        sign_in(page, "guessed")
        page.see("This key or token is unknown")
        for _ in range(2):
            page.key("Escape")
        sign_in(page, nodes[0].token)
        for node in nodes:
            page.see(node.name)
        assert page.errors() == []


def test_a_page_whose_script_did_not_load_says_what_to_do(page):
    """One module that does not arrive keeps all others from running."""
    hint = "reload the page"
    page.failOnce("**/dashboard/words.js")
    page.reload()
    shown = page.text()
    page.reload()
    page.see("node3")
    assert hint in shown, f"without its scripts, the page shows {shown!r}"
    assert hint not in page.text(), "the hint stays after the page has loaded"


def test_clients_of_all_nodes_are_searched_and_paged(page):
    page.open("clients")
    page.see(f"1 to 50 of {PHONES}")
    page.press("Next")
    page.see(f"51 to {PHONES} of {PHONES}")
    page.fill("Client id or user contains", "ONE-1")
    page.rows(10)
    page.follow("phone-17")
    page.see("chat/g/17")
    page.open("subscriptions")
    page.fill("Subscribers of topic", "chat/g/31")
    page.rows(1)
    page.see("phone-31")
    page.open("topics")
    page.fill("Topic or filter contains", "G/5")
    page.rows(10)


def test_lists_are_filtered_by_substring_node_and_address(page):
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


def test_entries_beyond_the_first_page_are_counted_and_found(page, nodes):
    with contextlib.ExitStack() as opened:
        # Before all others in order, and without a subscription.
        for number in range(30):
            opened.callback(Client(nodes[0].mqtt, f"idle-{number:02}", keep_alive_s=0).close)
        many = Client(nodes[1].mqtt, "many", keep_alive_s=0)
        opened.callback(many.close)
        many.subscribe(*(f"many/{number:03}" for number in range(300)))
        page.open("client/many")
        page.see("Subscriptions (300)")
        page.rows(300)
        page.open("subscriptions")
        page.rows(50)
        page.see("many/000")
        for first in ("many/050", "many/100", "many/150", "many/200", "many/250"):
            page.press("Next")
            page.see(first)
        page.press("Next")
        page.see("chat/g/00")


def test_topics_client_ids_and_payloads_stay_text(page, nodes):
    with contextlib.closing(MosquittoSub(nodes[0].mqtt, 5, [f"{MARKUP}/#"], 1)):
        run(["mosquitto_pub", "-p", nodes[1].mqtt, "-i", MARKUP, "-q", "1", "-r", "-t", MARKUP, "-m", MARKUP], 20)
        for view in ("retained", "subscriptions"):
            page.open(view)
            page.see(MARKUP)
        page.open("retained")
        for part, rows in (("nothing", 0), ("ONERROR", 1)):
            page.fill("Topic contains", part)
            page.rows(rows)
        page.press(MARKUP)
        page.see(f"{len(MARKUP)} B, text")
        assert page.count("img") == 0, "a topic became markup"
        page.press("Close")


def test_the_count_of_queued_messages_says_that_it_excludes_share_groups(page, nodes):
    worker = Client(nodes[0].mqtt, "worker", properties=packets.session_expiry(600))
    worker.subscribe("$share/workers/jobs", qos=1)
    worker.close(in_order=True)
    for view in ("sessions?prefix=worker", "client/worker"):
        page.open(view)
        page.see("(excluding shared subscriptions)")


def test_the_page_of_an_offline_client_lists_its_connections(page, nodes):
    node, events = nodes[0], "$events/connections/+"
    page.open("client/meter")
    page.see("Connections are not recorded")
    with contextlib.ExitStack() as undo:
        node.ctl("settings", "set", "cluster.connection_events", "true")
        undo.callback(node.ctl, "settings", "unset", "cluster.connection_events")
        node.api.keep_history(events, bytes_max=1 << 28)
        undo.callback(node.api.attempt, "DELETE", path("history-rules", events))
        with contextlib.closing(Client(nodes[1].mqtt, "meter")):
            Client(nodes[2].mqtt, "meter").disconnect()
        wait_until("both connections have an event", 30, lambda: len(node.api.get("/clients/meter/connections")["connections"]) == 2)
        page.reload()
        page.see("taken_over")
        page.rows(2)


def test_names_that_a_browser_cannot_send_are_left_to_ctl(page, nodes):
    """A browser takes `.` and `..` out of a path. The page names the command for them, and shows the rest."""
    for name in (".", ".."):
        with contextlib.closing(Client(nodes[0].mqtt, name, keep_alive_s=0)) as client:
            client.send(packets.subscribe(["dots"]) + packets.publish(name, b"dots", qos=1, packet_id=2, retain=True))
            for _ in range(2):
                client.expect(packets.SUBACK, packets.PUBACK)
            page.open("subscriptions")
            page.see(f'magpie ctl clients show "{name}"')
            page.see("chat/g/00")
            page.open(f"client/{name}")
            page.press("Disconnect")
            page.press("Disconnect")
            page.see(f'magpie ctl kick "{name}"')
            page.press("Cancel")
            page.open("retained")
            page.press(name)
            page.see("4 B, text")
            page.press("Close")
            page.press(f"Remove the retained message of {name}")
            page.press("Remove")
            page.see(f'magpie ctl retained clear "{name}"')
            page.press("Cancel")


def focus(page, name):
    wait_until(f"the focus is on {name!r}", 15, lambda: page.focused() == name)


def test_an_acl_rule_is_added_and_removed_after_a_preview(page):
    page.open("rules")
    page.press("Add a rule")
    page.fill("Topic filter", "#")
    page.press("Preview")
    page.see("This is the first rule")
    page.see("none would lose access")
    page.press("Add the rule")
    page.rows(1)
    page.press("Add a rule")
    page.choose("Effect", "deny")
    page.choose("Subject", "one client id")
    page.fill("User name or client id", "phone-08")
    page.fill("Topic filter", "chat/#")
    page.press("Preview")
    page.see("1 of")
    page.see("phone-08")
    page.press("Cancel")
    page.press("Remove rule 1")
    page.see("This is the last rule")
    page.press("Remove the rule")
    page.see("There are no ACL rules")


def test_users_and_bans_are_added_and_removed_and_the_focus_stays(page, nodes):
    """Whoever is banned is disconnected, on whichever node."""
    page.open("users")
    page.press("Add a user")
    page.fill("Name", "anna")
    page.fill("Password", "secret")
    page.press("Add")
    page.rows(1)
    device = ["mosquitto_sub", "-p", str(nodes[1].mqtt), "-i", MARKUP, "-u", "anna", "-P", "secret", "-t", "anna"]
    wait_until("node2 knows the user", 15, lambda: nodes[1].api.attempt("GET", "/users/anna").status == 200)
    with subprocess.Popen(device, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until("the device is connected", 15, lambda: nodes[1].ctl_json("clients", "--user", "anna")["total"])
            page.press("Remove anna")
            page.see(f"{MARKUP} (anna) on node2")
            page.press("Remove")
        finally:
            process.kill()
    page.see("There are no users.")
    focus(page, "Refresh")
    banned = Client(nodes[2].mqtt, "banned", keep_alive_s=0)
    page.open("bans")
    page.press("Add a ban")
    page.choose("Type", "IP address")
    page.fill("Value", "127.0.0.1")
    page.press("Preview")
    page.see(f"{PHONES + 1} of {PHONES + 1} connected clients would be disconnected")
    page.press("Cancel")
    page.press("Add a ban")
    page.choose("Type", "IP address")
    page.fill("Value", "banned")
    page.press("Preview")
    wait_until("what is no address is refused", 15, lambda: page.count("dialog [role=alert]"))
    focus(page, "Preview")
    page.choose("Type", "client id")
    page.choose("Duration", "1 hour")
    page.press("Preview")
    page.see("banned on node3")
    page.press("Ban")
    page.rows(1)
    assert banned.until_closed(10)[0] is not None, "who is banned stays connected"
    until = page.lines("main tbody td")[1]
    page.press("Edit the ban of client:banned")
    page.fill("Reason", "noise")
    page.press("Save")
    page.see("noise")
    focus(page, "Edit the ban of client:banned")
    assert page.lines("main tbody td")[1] == until != "never", "another reason has changed the end of a ban"
    page.press("Lift the ban of client:banned")
    page.press("Lift the ban")
    page.see("There are no bans.")


def test_the_test_client_talks_to_stock_clients_on_other_nodes(page, nodes):
    with contextlib.closing(MosquittoSub(nodes[1].mqtt, 5, ["hello/#"], 2)) as subscriber:
        page.open("tester")
        page.press("Connect")
        page.see("Connected to")
        page.fill("Topic filter", "answer/#")
        page.press("Subscribe")
        page.press("Unsubscribe from answer/#")
        page.press("Subscribe")
        page.see("QoS 1")
        for qos in range(3):
            page.choose("QoS", QOS[qos])
            page.fill("Payload", f"from the page {qos}")
            page.press("Publish")
            page.see("Acknowledged." if qos else "Sent.")
        found = sorted((message.payload.decode(), message.qos) for message in subscriber.take(3))
        assert found == [(f"from the page {qos}", qos) for qos in range(3)], f"mosquitto_sub got {found}"
        mosquitto_pub(nodes[2].mqtt, 5, f"answer/{MARKUP}", "to the page", 1)
        page.see("to the page")
        run(["mosquitto_pub", "-p", nodes[2].mqtt, "-q", "1", "-t", "answer/bytes", "-s"], 20, stdin="\0\1\2\3\4")
        page.see("00 01 02 03 04")
        page.press("Disconnect")
        page.see("Disconnected.")
