"""The nodes on the dashboard: resources, charts, draining, backups and HTTPS."""

import contextlib
import itertools
import json
import re
import subprocess
import time

import packets
from dashboard_keys import sign_in
from dashboard_pages import binary, ctl
from kit.browser import Page
from nodes import Cluster, http
from report import check, wait_until

STATES = "[aria-label=Nodes] td[data-title=State]"
RESOURCES = "[aria-label=Resources] tbody tr"
USAGE = r"node\d\s+[\d.]+\s% of \d+ cores?\s+[\d.]+ MiB of [\d.]+ [GMT]iB\s+[\d.]+\s% used, [\d.]+ [GMT]iB free"


def resources(page, nodes):
    page.open("overview")
    wait_until("each node's usage is shown", 30, lambda: sum(bool(re.match(USAGE, row)) for row in page.lines(RESOURCES)) == len(nodes), every=0.5)
    zones = page.lines("[aria-label=Nodes] td[data-title=Zone]")
    check(zones == ["zone-1", "zone-2", "zone-3"], f"the zones are {zones}")


def charts(page, _):
    """A page that has just been opened has points less than a minute apart, from before it was opened."""
    def has_close_points():
        opened = time.monotonic()
        page.reload()
        page.see("peak")
        wait_until("the chart has a line", 60, lambda: page.attribute(".chart:last-child .line", "d"))
        # The chart is 600 units wide for 300 seconds.
        seconds = [float(x) / 2 for x in re.findall(r"[ML]([\d.]+),", page.attribute(".chart:last-child .line", "d"))]
        earlier = [at for at in seconds if at < 300 - (time.monotonic() - opened)]
        return any(9 < later - at < 11 for at, later in itertools.pairwise(earlier))

    page.open("overview")
    wait_until("two points ten seconds apart", 60, has_close_points, every=2)
    check(page.lines(".chart .unit") == ["messages / s", "clients"], f"the units are {page.lines('.chart .unit')}")
    values = [int(text) for text in page.contents(".chart:last-child text.value")]
    check(len(values) >= 3 and values == list(range(0, values[-1] + 1, values[1])) and values[-1] >= 60, f"the axis of the clients has {values}")
    for span, minutes in (("5 minutes", 1), ("1 hour", 15), ("24 hours", 360)):
        page.press(span)
        times = [60 * int(text[:2]) + int(text[3:]) for text in page.contents(".chart:last-child text.time")]
        check(len(times) >= 4 and all(at % minutes == 0 for at in times), f"the time axis of {span} has the minutes {times}")


def drain(page, nodes):
    """The page of node1 drains another node."""
    page.open("overview")
    page.press("Drain node3")
    page.see("2 other nodes are ready.")
    page.press("Drain")
    wait_until("node3 is shown as draining", 20, lambda: page.lines(STATES) == ["up", "up", "draining"])
    check([node.status()["draining"] for node in nodes] == [False, False, True], "another node is draining")
    page.press("Drain node2")
    page.see("This is unsafe: node3 is draining.")
    page.press("Drain")
    check(not nodes[1].status()["draining"], "a second node is draining without force")
    page.tick("Drain it anyway")
    page.press("Drain")
    wait_until("the drain is forced", 20, lambda: page.lines(STATES) == ["up", "draining", "draining"])
    for name in ("node2", "node3"):
        page.press(f"Undrain {name}")
        page.press("Undrain")
        wait_until("the dialog is closed", 20, lambda: page.count("dialog") == 0)
    wait_until("all nodes are back", 30, lambda: page.lines(STATES) == ["up"] * 3 and all(node.is_ready() for node in nodes))


def restored(page, nodes):
    """After a restore, an epoch is too large for a JavaScript number."""
    page.open("overview")
    page.see("Last backup: none")
    backup = nodes[0].directory.with_name("backup")
    ctl(nodes[0], "backup", backup)
    page.see(" s ago (")
    cluster = Cluster(binary(nodes[0]), 1)
    node = cluster.nodes[0]
    with cluster.keeping_home():
        subprocess.run([binary(node), "restore", backup, "--data-dir", node.directory], check=True, capture_output=True, stdin=subprocess.DEVNULL, timeout=60)
        with cluster, contextlib.closing(packets.connected(node.mqtt, "new", keep_alive_s=0)), contextlib.closing(Page(f"http://127.0.0.1:{node.http}/")) as other:
            epoch = json.loads(http(node.http, "/api/v1/clients/new", token=node.token)[1])["epoch"]
            check(epoch > 2**53, f"the epoch {epoch} is too small for this test")
            other.open("client/new")
            sign_in(other, node.token)
            other.see(str(epoch))


def https(_, nodes):
    """The test client uses WebSocket with TLS, although the node has a plain listener too."""
    address = nodes[0].arguments[nodes[0].arguments.index("--https-listen") + 1]
    with contextlib.closing(Page(f"https://{address}/", certificate=nodes[0].directory.with_name("server.pem"))) as page:
        page.open("tester")
        sign_in(page, nodes[0].token)
        page.press("Connect")
        page.see("Connected to wss://")
        page.open("overview")
        page.see("node3")
        check(page.count("a[href^=http]") == 0, "a link leaves HTTPS")
