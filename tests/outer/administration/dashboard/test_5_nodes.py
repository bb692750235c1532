"""The nodes on the dashboard: resources, charts, draining, backups, HTTPS and failures."""

import contextlib
import itertools
import re
import time
from urllib.parse import quote

import pytest

import packets
from administration.dashboard.actions import HISTORY_TOPIC, PHONES, sign_in, switch_to
from kit.browser import Page
from kit.cluster import Cluster
from kit.mqtt.blocking import Client
from report import Failure, wait_until

pytestmark = pytest.mark.browser

STATES = "[aria-label=Nodes] td[data-title=State]"
RESOURCES = "[aria-label=Resources] tbody tr"
USAGE = r"node\d\s+[\d.]+\s% of \d+ cores?\s+[\d.]+ MiB of [\d.]+ [GMT]iB\s+(\w+ [\d.]+ MiB,?\s+)+[\d.]+\s% used, [\d.]+ [GMT]iB free"
VIEWS = (
    "overview", "clients", "client/phone-00", "subscriptions", "topics", "retained", "sessions", "users", "user/anna", "groups?user=anna", "rules", "bans",
    "keys", "tree", "trace", "tester", "history", f"messages?topic={quote(HISTORY_TOPIC, safe='')}", "sinks", "shares", "top", "settings",
)


def test_the_cpu_memory_disk_and_zone_of_each_node_are_shown(page, nodes):
    page.open("overview")
    wait_until("each node's usage is shown", 30, lambda: sum(bool(re.match(USAGE, row)) for row in page.lines(RESOURCES)) == len(nodes), every=0.5)
    # The table of the nodes has its own request, whose response may come later.
    wait_until("the nodes are shown", 15, lambda: page.count(STATES))
    zones = page.lines("[aria-label=Nodes] td[data-title=Zone]")
    assert zones == ["zone-1", "zone-2", "zone-3"], f"the zones are {zones}"


def test_charts_have_labelled_axes_and_points_ten_seconds_apart(page):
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
    assert page.lines(".chart .unit") == ["messages / s", "clients"], f"the units are {page.lines('.chart .unit')}"
    values = [int(text) for text in page.contents(".chart:last-child text.value")]
    assert len(values) >= 3 and values == list(range(0, values[-1] + 1, values[1])) and values[-1] >= 60, f"the axis of the clients has {values}"
    for span, minutes in (("5 minutes", 1), ("1 hour", 15), ("24 hours", 360)):
        page.press(span)
        times = [60 * int(text[:2]) + int(text[3:]) for text in page.contents(".chart:last-child text.time")]
        assert len(times) >= 4 and all(at % minutes == 0 for at in times), f"the time axis of {span} has the minutes {times}"


def test_the_clients_of_all_nodes_are_counted(page):
    page.open("overview")
    counted = f"{PHONES}\nclients\n"
    with contextlib.suppress(Failure):
        wait_until("the clients of all nodes are counted", 15, lambda: counted in page.text(), every=0.5)
    assert counted in page.text(), f"{counted!r} is not in {page.text()!r}"


def test_the_last_backup_is_shown_and_epochs_after_a_restore_are_not_rounded(page, nodes, magpie):
    """After a restore, an epoch is too large for a JavaScript number."""
    page.open("overview")
    page.see("Last backup: none")
    backup = nodes[0].directory.with_name("backup")
    nodes[0].ctl("backup", backup)
    page.see(" s ago (")
    cluster = Cluster(magpie, 1)
    node = cluster.nodes[0]
    with (cluster.restored(backup, seconds=60), contextlib.closing(Client(node.mqtt, "new", keep_alive_s=0)),
          contextlib.closing(Page(f"http://127.0.0.1:{node.http}/")) as other):
        epoch = node.api.get("/clients/new")["epoch"]
        assert epoch > 2**53, f"the epoch {epoch} is too small for this test"
        other.open("client/new")
        sign_in(other, node.token)
        other.see(str(epoch))


def test_the_dashboard_and_its_test_client_work_over_https(nodes):
    """The test client uses WebSocket with TLS, although the node has a plain listener too."""
    address = nodes[0].arguments[nodes[0].arguments.index("--https-listen") + 1]
    with contextlib.closing(Page(f"https://{address}/", certificate=nodes[0].directory.with_name("server.pem"))) as page:
        page.open("tester")
        sign_in(page, nodes[0].token)
        page.press("Connect")
        page.see("Connected to wss://")
        page.open("overview")
        page.see("node3")
        assert page.count("a[href^=http]") == 0, "a link leaves HTTPS"


def test_a_node_is_drained_and_undrained_and_a_second_drain_needs_force(page, nodes):
    """The page of node1 drains another node."""
    page.open("overview")
    page.press("Drain node3")
    page.see("2 other nodes are ready.")
    page.press("Drain")
    wait_until("node3 is shown as draining", 20, lambda: page.lines(STATES) == ["up", "up", "draining"])
    assert [node.status()["draining"] for node in nodes] == [False, False, True], "another node is draining"
    page.press("Drain node2")
    page.see("This is unsafe: node3 is draining.")
    page.press("Drain")
    assert not nodes[1].status()["draining"], "a second node is draining without force"
    page.tick("Drain it anyway")
    page.press("Drain")
    wait_until("the drain is forced", 20, lambda: page.lines(STATES) == ["up", "draining", "draining"])
    for name in ("node2", "node3"):
        page.press(f"Undrain {name}")
        page.press("Undrain")
        wait_until("the dialog is closed", 20, lambda: page.count("dialog") == 0)
    wait_until("all nodes are back", 30, lambda: page.lines(STATES) == ["up"] * 3 and all(node.is_ready() for node in nodes))


def test_a_dead_node_is_reported_in_words(page, nodes):
    lasting = Client(nodes[2].mqtt, "lasting", keep_alive_s=0, properties=packets.session_expiry(600))
    nodes[2].kill()
    # A client is not away as long as nobody knows.
    page.open("client/lasting")
    page.see("the client may be connected there")
    lasting.close()
    page.open("overview")
    text = "is down, and one more failure may stop the cluster"
    wait_until("a dead node is told", 40, lambda: text in page.text(), every=0.5)
    page.see("No more node may fail")
    page.see("no node is spare")


def test_at_390_pixels_nothing_is_cut_off(page):
    """Nothing is cut off on a telephone, and nothing went wrong unseen."""
    page.resize(390)
    for view in VIEWS:
        page.open(view)
        page.see("")
        assert page.width() <= 390, f"{view} is {page.width()} pixels wide"
        assert "␣" not in page.text(), f"{view} marks the white space of its own text"
    page.click("#menu")
    assert page.count("#forget:visible") == 1, "the menu does not offer to sign out"
    page.resize(1280)
    assert page.errors() == [], f"the page says {page.errors()}"


def test_without_a_majority_no_dead_node_is_up_and_no_sum_is_wrong(page, nodes):
    """Nobody can say that the second dead node is down. The page neither calls it up, nor takes a part of the cluster for the whole."""
    key = nodes[0].ctl_json("api-key", "add", "on-call", "--scope", "read")["key"]
    nodes[1].kill()
    page.open("overview")
    wait_until("the silent node is told", 40, lambda: page.lines("[aria-label=Nodes] td:nth-child(2)")[1:2] == ["unreachable"], every=0.2)
    tiles = page.lines(".tile b")
    assert all(tile[0] in "≥–" for tile in tiles) and tiles[-2:] == ["–", "–"], f"one node of three counts {tiles}"
    page.see("other partitions)")
    page.open("clients")
    page.see("node2 does not answer: its entries are missing")
    page.open("overview")
    switch_to(page, key)
    page.see("unreachable")
    wait_until("the resources are shown", 20, lambda: len(page.lines(RESOURCES)) == 2)
    usage = page.lines(RESOURCES)
    assert "MiB" in usage[0] and "does not answer" in usage[1] and page.count("[role=alert]") == 0, f"the page shows {page.text()!r}"
    page.open("clients")
    page.see("or use the API token")
