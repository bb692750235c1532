"""The dashboard's topic tree, and its table of latencies."""

import contextlib
import re

import pytest

import packets
from administration.dashboard.actions import MARKUP
from kit.mqtt.blocking import Client
from report import wait_until

pytestmark = pytest.mark.browser

ROWS = """[...document.querySelectorAll('.tree tbody tr')].map((row) => [
  row.querySelector('.toggle').getAttribute('aria-label').replace('Levels below ', ''), ...[1, 2, 3].map((at) => row.cells[at].textContent)])"""


def start(page, topic_filter):
    page.open("overview")
    page.follow("Topic tree")
    page.fill("Topic filter", topic_filter)
    page.press("Start")
    page.see("Watching")


def rows(page):
    """The value, the rate and the number of messages of each visible level, by its topic."""
    return {topic: cells for topic, *cells in page.evaluate(ROWS)}


@pytest.fixture
def client(nodes):
    with contextlib.closing(Client(nodes[2].mqtt, "sensor")) as client:
        yield client


def test_the_tree_shows_levels_values_and_rates_as_text(page, nodes, client):
    nodes[1].api.publish("home/kept", "from before", retain=True)
    start(page, "home/#")
    page.see("from before")
    nodes[1].ctl("retained", "clear", "home/kept")
    deep = "home/deep" + "/x" * 20
    client.publish_all([
        ("home/10", b"old"), ("home/10", b"21.5"), ("home/9", b"\xff\x00"), (f"home/{MARKUP}", MARKUP.encode()), ("home//", b""),
        ("home/__proto__", b"y" * 200_000), (deep, b"bottom"), ("away", b"another filter"),
    ])
    page.see("7 topics, 7 messages.")
    shown = rows(page)
    assert {topic: value for topic, (value, _, _) in shown.items() if value} == {
        "home/kept": "from before", "home/10": "21.5", "home/9": "hex: ff 00", f"home/{MARKUP}": MARKUP, "home//": "(empty)",
        "home/__proto__": f"{'y' * 512} …", deep: "bottom",
    }
    assert [shown[topic][2] for topic in ("home", "home/10", "home/kept")] == ["7", "2", "0"]
    assert float(shown["home"][1]) > float(shown["home/10"][1]) > float(shown["home/kept"][1]) == 0
    assert list(shown).index("home/9") < list(shown).index("home/10"), "numbers are not in their order"
    assert len([topic for topic in shown if topic.startswith("home/deep")]) == 11, "the depth is not limited"

    page.press(f"Details of home/{MARKUP}")
    assert page.lines("dialog h2, dialog pre") == [f"home/{MARKUP}", MARKUP] and page.count("img") == 0
    page.press("Close")
    page.resize(390)
    assert page.width() <= 390, f"the tree is {page.width()} pixels wide"
    page.resize(1280)

    page.press("Levels below home/deep")
    client.publish("home/0", b"first")
    page.see("8 topics")
    assert deep not in rows(page) and page.focused() == "Levels below home/deep", "an update has undone the click, or has moved the focus"
    wait_until("the rate falls to zero", 60, lambda: rows(page)["home"][1] == "0", every=1)
    page.press("Stop")
    page.see("Stopped.")
    page.fill("Topic filter", "a/#/b")
    page.press("Start")
    wait_until("an invalid filter is refused", 15, lambda: page.count("[role=alert]"))


def test_the_tree_stays_bounded_with_many_topics(page, client):
    def is_full():
        nonlocal sent
        client.send(b"".join(packets.publish(f"fleet/{number}/a/b/c/d/e", b"x") for number in range(sent, sent + 1500)))
        sent += 1500
        return "has reached its limit" in page.text()

    sent = 0
    start(page, "fleet/#")
    wait_until("the tree is full", 60, is_full, every=1)
    page.see("The nodes omitted messages")
    # The root and the level `fleet` leave 9,998 levels, and each topic takes six.
    page.see("1,666 topics")
    assert list(rows(page)) == ["fleet"]
    page.press("Levels below fleet")
    page.see("Not listed")
    assert len(rows(page)) == 500
    page.open("overview")


def test_the_latency_of_each_node_is_shown(page, nodes, client):
    client.publish("timed", b"")
    publishes = int(nodes[2].api.metric("magpie_publish_duration_seconds_count"))
    page.open("overview")
    table = "[aria-label=Latency] tbody tr"
    wait_until("the latencies are shown", 15, lambda: page.count(table) == len(nodes))
    name, count, *rest = page.lines(f"{table}:last-child td")
    assert name == "node3" and 0 < int(count.replace(",", "")) <= publishes
    assert re.fullmatch(r"(≤ [\d.]+ m?s\|){2}\d+(\|≤ [\d.]+ m?s){2}", "|".join(rest)), f"the row has {rest}"
