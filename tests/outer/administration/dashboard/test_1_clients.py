#!/usr/bin/env python3
"""An operator uses the dashboard of three nodes, in a headless browser: finds clients, changes rules, and tries messages out.

What the page shows is looked for by the names that a screen reader would say.
"""

import argparse
import contextlib
import json
import subprocess
from pathlib import Path

import dashboard_history
import dashboard_keys
import dashboard_nodes
import dashboard_pages
import packets
from clients import MosquittoSub, mosquitto_pub
from dashboard_pages import MARKUP, QOS, ctl
from doors import Doors
from kit.browser import Page
from nodes import STEADY, free_ports, http
from report import Failure, Suite, check, wait_until

PHONES = 60
VIEWS = (
    "overview", "clients", "client/phone-00", "subscriptions", "topics", "retained", "sessions", "users", "user/anna", "groups?user=anna", "rules", "bans", "keys",
    "trace", "tester", "history", dashboard_history.MESSAGES, "sinks", "top", "settings",
)


def phones(nodes):
    """Clients that stay, spread over the nodes, each with a subscription."""
    opened = []
    for number in range(PHONES):
        client = packets.connected(nodes[number % len(nodes)].mqtt, f"phone-{number:02}", keep_alive_s=0)
        client.send(packets.subscribe([f"chat/g/{number:02}"]))
        client.expect(packets.SUBACK)
        opened.append(client)
    return opened


def token(page, nodes):
    """The page asks for it, also after a wrong one."""
    page.open("overview")
    dashboard_keys.sign_in(page, "guessed")
    page.see("This key or token is unknown")
    for _ in range(2):
        page.key("Escape")
    dashboard_keys.sign_in(page, nodes[0].token)
    for node in nodes:
        page.see(node.name)


def lost_script(page, _):
    """One module that does not arrive keeps all others from running."""
    hint = "reload the page"
    page.failOnce("**/dashboard/words.js")
    page.reload()
    shown = page.text()
    page.reload()
    page.see("node3")
    check(hint in shown, f"without its scripts, the page shows {shown!r}")
    check(hint not in page.text(), "the hint stays after the page has loaded")


def totals(page, _):
    page.open("overview")
    counted = f"{PHONES}\nclients\n"
    with contextlib.suppress(Failure):
        wait_until("the clients of all nodes are counted", 15, lambda: counted in page.text(), every=0.5)
    check(counted in page.text(), f"{counted!r} is not in {page.text()!r}")


def overview(page, nodes):
    """A node that dies is reported in words."""
    lasting = packets.connected(nodes[2].mqtt, "lasting", keep_alive_s=0, properties=packets.session_expiry(600))
    nodes[2].kill()
    # A client is not away as long as nobody knows.
    page.open("client/lasting")
    page.see("the client may be connected there")
    lasting.close()
    page.open("overview")
    text = "is down, and one more failure may stop the cluster"
    wait_until("a dead node is told", 40, lambda: text in page.text(), every=0.5)


def no_majority(page, nodes):
    """Nobody can say that the second dead node is down. The page neither calls it up, nor takes a part of the cluster for the whole."""
    key = json.loads(ctl(nodes[0], "api-key", "add", "on-call", "--scope", "read", "--json"))["key"]
    nodes[1].kill()
    page.open("overview")
    wait_until("the silent node is told", 40, lambda: page.lines("[aria-label=Nodes] td:nth-child(2)")[1:2] == ["unreachable"], every=0.2)
    tiles = page.lines(".tile b")
    check(all(tile[0] in "≥–" for tile in tiles) and tiles[-2:] == ["–", "–"], f"one node of three counts {tiles}")
    page.see("other partitions)")
    page.open("clients")
    page.see("node2 does not answer: its entries are missing")
    page.open("overview")
    dashboard_keys.switch_to(page, key)
    page.see("unreachable")
    wait_until("the resources are shown", 20, lambda: len(page.lines(dashboard_nodes.RESOURCES)) == 2)
    usage = page.lines(dashboard_nodes.RESOURCES)
    check("MiB" in usage[0] and "does not answer" in usage[1] and page.count("[role=alert]") == 0, f"the page shows {page.text()!r}")
    page.open("clients")
    page.see("or use the API token")


def lists(page, _):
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


def long_lists(page, nodes):
    """All is counted and found, also what is not on the first page."""
    with contextlib.ExitStack() as opened:
        # Before all others in order, and without a subscription.
        for number in range(30):
            opened.callback(packets.connected(nodes[0].mqtt, f"idle-{number:02}", keep_alive_s=0).close)
        many = packets.connected(nodes[1].mqtt, "many", keep_alive_s=0)
        opened.callback(many.close)
        many.send(packets.subscribe([f"many/{number:03}" for number in range(300)]))
        many.expect(packets.SUBACK)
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


def as_text(page, nodes):
    """What users send is never markup."""
    with contextlib.closing(MosquittoSub(nodes[0].mqtt, 5, [f"{MARKUP}/#"], 1)):
        subprocess.run(["mosquitto_pub", "-p", str(nodes[1].mqtt), "-i", MARKUP, "-q", "1", "-r", "-t", MARKUP, "-m", MARKUP], check=True, timeout=20)
        for view in ("retained", "subscriptions"):
            page.open(view)
            page.see(MARKUP)
        page.open("retained")
        for part, rows in (("nothing", 0), ("ONERROR", 1)):
            page.fill("Topic contains", part)
            page.rows(rows)
        page.press(MARKUP)
        page.see(f"{len(MARKUP)} B, text")
        check(page.count("img") == 0, "a topic became markup")
        page.press("Close")


def shared(page, nodes):
    """Messages that wait for a share group are not counted for its member, and the page says so."""
    worker = packets.connected(nodes[0].mqtt, "worker", properties=packets.session_expiry(600))
    worker.send(packets.subscribe(["$share/workers/jobs"], qos=1))
    worker.expect(packets.SUBACK)
    worker.close(in_order=True)
    for view in ("sessions?prefix=worker", "client/worker"):
        page.open(view)
        page.see("(excluding shared subscriptions)")


def dots(page, nodes):
    """A browser takes `.` and `..` out of a path. The page names the command for them, and shows the rest."""
    for name in (".", ".."):
        with contextlib.closing(packets.connected(nodes[0].mqtt, name, keep_alive_s=0)) as client:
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
            page.see(f'magpie ctl retained show "{name}"')
            page.press("Close")
            page.press(f"Remove the retained message of {name}")
            page.press("Remove")
            page.see(f'magpie ctl retained clear "{name}"')
            page.press("Cancel")


def focus(page, name):
    wait_until(f"the focus is on {name!r}", 15, lambda: page.focused() == name)


def rules(page, _):
    """Before a rule is added or removed, the page says what that does."""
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


def users_and_bans(page, nodes):
    """Whoever is banned is disconnected, on whichever node."""
    page.open("users")
    page.press("Add a user")
    page.fill("Name", "anna")
    page.fill("Password", "secret")
    page.press("Add")
    page.rows(1)
    device = ["mosquitto_sub", "-p", str(nodes[1].mqtt), "-i", MARKUP, "-u", "anna", "-P", "secret", "-t", "anna"]
    wait_until("node2 knows the user", 15, lambda: http(nodes[1].http, "/api/v1/users/anna", token=nodes[1].token)[0] == 200)
    with subprocess.Popen(device, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            wait_until("the device is connected", 15, lambda: json.loads(ctl(nodes[1], "clients", "--user", "anna", "--json"))["total"])
            page.press("Remove anna")
            page.see(f"{MARKUP} (anna) on node2")
            page.press("Remove")
        finally:
            process.kill()
    page.see("There are no users.")
    focus(page, "Refresh")
    banned = packets.connected(nodes[2].mqtt, "banned", keep_alive_s=0)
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
    check(banned.until_closed(10)[0] is not None, "who is banned stays connected")
    until = page.lines("main tbody td")[1]
    page.press("Edit the ban of client:banned")
    page.fill("Reason", "noise")
    page.press("Save")
    page.see("noise")
    focus(page, "Edit the ban of client:banned")
    check(page.lines("main tbody td")[1] == until != "never", "another reason has changed the end of a ban")
    page.press("Lift the ban of client:banned")
    page.press("Lift the ban")
    page.see("There are no bans.")


def messages(page, nodes):
    """The test client talks to stock clients on another node."""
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
        check(found == [(f"from the page {qos}", qos) for qos in range(3)], f"mosquitto_sub got {found}")
        mosquitto_pub(nodes[2].mqtt, 5, f"answer/{MARKUP}", "to the page", 1)
        page.see("to the page")
        subprocess.run(["mosquitto_pub", "-p", str(nodes[2].mqtt), "-q", "1", "-t", "answer/bytes", "-s"], input=bytes(range(5)), check=True, timeout=20)
        page.see("00 01 02 03 04")
        page.press("Disconnect")
        page.see("Disconnected.")


def narrow(page, _):
    """Nothing is cut off on a telephone, and nothing went wrong unseen."""
    page.resize(390)
    for view in VIEWS:
        page.open(view)
        page.see("")
        check(page.width() <= 390, f"{view} is {page.width()} pixels wide")
    page.click("#menu")
    check(page.count("#forget:visible") == 1, "the menu does not offer to sign out")
    page.resize(1280)
    check(page.errors() == [], f"the page says {page.errors()}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--seed", type=int)
    arguments = parser.parse_args()
    suite = Suite("dashboard", arguments.seed)
    doors = Doors(arguments.magpie.resolve(), ("ws", "wss"), defaults=STEADY)
    nodes = doors.cluster.nodes
    for number, node in enumerate(nodes, 1):
        node.arguments += ["--zone", f"zone-{number}"]
        node.environment["MAGPIE_CLUSTER__CHATS"] = "true"
    nodes[0].arguments += ["--https-listen", f"127.0.0.1:{free_ports(1)}"]
    with doors, contextlib.closing(Page(f"http://127.0.0.1:{nodes[0].http}/")) as page:
        if not suite.step("the page asks for the token", token, page, nodes):
            return suite.end()
        connected = phones(nodes)
        for name, step in (
            ("a page whose script did not load says what to do", lost_script),
            ("clients are searched and paged, on all nodes", lists),
            ("lists are filtered by substring, node and address", dashboard_pages.filters),
            ("what is not on the first page is counted and found", long_lists),
            ("topics, client ids and payloads stay text", as_text),
            ("what waits for a share group is not called nothing", shared),
            ("names that a browser cannot send are left to magpie ctl", dots),
            ("a rule is added and removed, and the page says before what that does", rules),
            ("users and bans are added and removed, and the focus stays", users_and_bans),
            ("the test client and stock clients talk", messages),
            ("a client is traced on another node, and the trace is downloaded", dashboard_pages.trace),
            ("members of a group are added, changed and removed", dashboard_pages.groups),
            ("history rules are added, changed and removed", dashboard_history.rules),
            ("a topic's history is paged both ways, stays text, and is erased", dashboard_history.browse_and_erase),
            ("the heaviest users are listed, and their names stay text", dashboard_pages.top),
            ("a setting is changed after a warning", dashboard_pages.settings),
            ("a sink is tested, shows its lag and error, is paused, changed and resumed, and shows no secret", dashboard_history.sinks),
            ("a key is shown once, works, and is revoked", dashboard_keys.add_and_revoke),
            ("a read-only key gets no button that changes anything, and the login once it is revoked", dashboard_keys.read_only),
            ("each node's CPU, memory, disk and zone are shown", dashboard_nodes.resources),
            ("charts have labelled axes, and points ten seconds apart", dashboard_nodes.charts),
            ("all nodes are counted", totals),
            ("the last backup is shown, and the epochs of a restored cluster are not rounded", dashboard_nodes.restored),
            ("the dashboard and its test client work over HTTPS", dashboard_nodes.https),
            ("another node is drained and undrained, and a second drain needs force", dashboard_nodes.drain),
            ("a node that dies is reported", overview),
            ("at 390 pixels nothing is cut off", narrow),
            ("without a majority, no dead node is up and no sum is wrong", no_majority),
        ):
            suite.step(name, step, page, nodes)
        for client in connected:
            client.close()
    return suite.end()


if __name__ == "__main__":
    raise SystemExit(main())
