"""The dashboard replaces nothing unasked, hides nothing, and shows no old fact. The tests have their own node, and use it over HTTPS through HAProxy."""

import base64
import contextlib
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

import packets
from administration.dashboard.actions import shows, sign_in
from kit.api import path
from kit.browser import Page
from kit.cluster import CALM, Cluster, Node
from kit.haproxy import HAPROXY_CONFIGURATION, Balancer
from kit.mqtt.blocking import Client
from kit.webhook import receiving_with_headers
from report import wait_until

pytestmark = [pytest.mark.browser, pytest.mark.long]

SECRET = "whsec_" + base64.b64encode(b"a" * 24).decode()
OPEN = {"effect": "allow", "action": "all", "who": "everybody", "pattern": "#"}


@pytest.fixture(scope="module")
def cluster(magpie: Path) -> Iterator[Cluster]:
    cluster = Cluster(magpie, 1, CALM, {"allow_anonymous": True})
    cluster.listen("wss")
    with cluster:
        cluster.nodes[0].api.call("POST", "/acl", [OPEN, OPEN | {"pattern": "$own/#"}], 201)
        yield cluster


@pytest.fixture(scope="module")
def node(cluster: Cluster) -> Node:
    return cluster.nodes[0]


@pytest.fixture(scope="module")
def window(cluster: Cluster, node: Node) -> Iterator[Page]:
    certificate, both = cluster.home / "server.pem", cluster.home / "haproxy.pem"
    both.write_text(certificate.read_text() + (cluster.home / "server.key").read_text())
    with contextlib.ExitStack() as stack:
        balancer = Balancer(cluster, stack, HAPROXY_CONFIGURATION.read_text().replace("bind :9883", f"bind :9883 ssl crt {both}"))
        page = stack.enter_context(contextlib.closing(Page(f"https://127.0.0.1:{balancer.http}/", certificate=str(certificate))))
        page.open("bans")
        sign_in(page, node.token)
        page.see("There are no bans.")
        yield page


@pytest.fixture
def page(window: Page) -> Iterator[Page]:
    yield window
    errors = window.errors()
    # This closes the dialogs that a failed test has left.
    window.reload()
    assert errors == []


def answer(page: Page, button: str, dialogs: int = 0) -> None:
    """Presses a button, and waits until that many dialogs are left."""
    page.press(button)
    wait_until(f"{dialogs} dialogs are open", 30, lambda: page.count("dialog") == dialogs)


def bans(node: Node) -> dict[str, tuple[str, bool]]:
    return {it["target"]: (it["reason"], it["until_ms"] is None) for it in node.api.get("/bans")["bans"]}


def rules(node: Node, effect: str) -> list[tuple[str, str]]:
    return [(it["who"], it["pattern"]) for it in node.api.get("/acl")["rules"] if it["effect"] == effect]


def test_a_second_ban_shows_the_first_and_keeps_its_reason(page: Page, node: Node) -> None:
    node.api.call("PUT", "/bans/client:thief", {"reason": "stolen in March"})
    page.open("client/thief")
    for button, expected in (("Cancel", True), ("Replace the ban", False)):
        page.press("Ban")
        page.choose("Duration", "1 hour")
        page.press("Preview")
        page.see("already banned")
        assert page.lines("dialog dd") == ["never", "stolen in March", "1 hour", "stolen in March"]
        answer(page, button)
        assert bans(node)["client:thief"] == ("stolen in March", expected)


def test_adding_a_member_again_shows_the_membership_and_asks(page: Page, node: Node) -> None:
    def stored() -> list[tuple[str, bool, str]]:
        return [(it["user"], it["publish"], it["history"]) for it in node.api.get("/memberships", filter="chat/1")["memberships"]]

    node.api.join([("ann", "chat/1"), ("anna", "chat/1")], publish=True, history="all")
    page.open("groups?filter=chat/1")
    page.press("Add a member")
    page.fill("User name", "anna")
    page.press("Add")
    page.see("anna is already a member")
    page.see("may publish")
    answer(page, "Cancel", 1)
    assert stored() == [("ann", True, "all"), ("anna", True, "all")]
    page.press("Add")
    answer(page, "Replace the options")
    assert stored() == [("ann", True, "all"), ("anna", False, "all")]

    page.press("Edit ann in chat/1")
    node.api.leave([("ann", "chat/1")])
    page.press("Save")
    page.see("removed from this group meanwhile")
    assert stored() == [("anna", False, "all")]


def test_white_space_is_asked_about_before_it_is_saved(page: Page, node: Node) -> None:
    page.open("bans")
    for name, keeps in (("typo ", False), ("meant ", True)):
        page.press("Add a ban")
        page.fill("Value", name)
        page.fill("Reason", "prose is left alone ")
        page.press("Preview")
        page.see(f"Value: {name.strip()}␣")
        if keeps:
            page.tick("Keep these characters")
        page.press("Continue")
        answer(page, "Ban")
    assert bans(node).keys() - {"client:thief"} == {"client:typo", "client:meant "}
    page.open("rules")
    page.press("Add a rule")
    page.choose("Effect", "deny")
    page.fill("Topic filter", "pasted/a\u200b ")
    page.press("Preview")
    page.see("pasted/a<U+200B>␣")
    page.press("Continue")
    answer(page, "Add the rule")
    assert ("everybody", "pasted/a") in rules(node, "deny")


def test_white_space_is_visible_in_the_lists(page: Page, node: Node) -> None:
    node.api.call("PUT", path("bans", "user: eve"), {})
    node.api.call("POST", "/acl", {"effect": "deny", "action": "all", "who": "user:a\u00a0b", "pattern": "secret "}, 201)
    node.api.call("POST", path("users", "two  spaces"), {"password": "secret"}, 201)
    node.api.call("POST", "/api-keys", {"name": "sender", "scope": "publish", "topics": ["a ", "b"]}, 201)
    node.api.publish("kept ", retain=True)
    with contextlib.closing(Client(node.mqtt, "meter ", keep_alive_s=0)) as client:
        client.subscribe(" news")
        for view, *texts in (
            ("bans", "user:␣eve"), ("rules", "user:a<U+00A0>b", "secret␣"), ("users", "two␣␣spaces"), ("keys", "a␣, b"), ("retained", "kept␣"),
            ("clients", "meter␣"), ("sessions", "meter␣"), ("subscriptions", "␣news"), ("topics", "␣news"), ("client/meter%20", "meter␣", "␣news"),
        ):
            page.open(view)
            for text in texts:
                page.see(text)


def test_payloads_are_shown_whole_and_dollar_topics_are_found(page: Page, node: Node) -> None:
    long, huge = "€" * 5000 + "end", "x" * 300_000 + "end"
    with contextlib.closing(Client(node.mqtt, "publisher")) as client:
        for topic, payload in (("own/bytes", b"ok\xc8"), ("own/long", long.encode()), ("own/huge", huge.encode()), ("$own/state", b"1")):
            client.send(packets.publish(topic, payload, qos=1, retain=True))
            assert client.require(packets.PUBACK).code < 0x80
    page.open("retained?search=own")
    shows(page, ["$own/state", "own/bytes", "own/huge", "own/long"])
    for topic, text in (("own/bytes", "6f 6b c8"), ("own/long", long)):
        page.press(topic)
        wait_until("the dialog is open", 30, lambda: page.count("dialog"))
        assert page.contents("dialog pre") == [text]
        answer(page, "Close")
    page.press("own/huge")
    page.see("text, truncated")
    assert page.download("Download") == huge
    answer(page, "Close")

    page.open("tester")
    page.press("Connect")
    page.fill("Topic filter", "own/long")
    page.press("Subscribe")
    page.see("truncated")
    page.press("Show all")
    assert page.contents("dialog pre") == [long]


def test_the_page_of_a_client_follows_its_messages_in_flight(page: Page, node: Node) -> None:
    def sees(count: int) -> None:
        wait_until(f"{count} are in flight", 60, lambda: f"In flight\n{count} messages" in page.text(), every=0.5)

    page.open("client/slow")
    page.see("Not connected.")
    with contextlib.closing(Client(node.mqtt, "slow", keep_alive_s=0, properties=packets.session_expiry(600))) as client:
        client.subscribe("jobs", qos=1)
        for _ in range(5):
            node.api.publish("jobs")
        received = [client.receive(packets.PUBLISH) for _ in range(5)]
        sees(5)
        for packet in received[:3]:
            client.answer(packet)
        sees(2)
        assert node.ctl("clients", "--prefix", "slow").stdout.split()[-1] == "2"
    page.see("Not connected.")


def test_an_old_answer_does_not_stay_beside_a_new_question(page: Page) -> None:
    page.open("rules")
    page.press("Check access")
    page.fill("Topic", "a")
    page.press("Check")
    page.see("Allowed")
    page.fill("Topic", "a/#/b")
    page.press("Check")
    wait_until("the topic is refused", 30, lambda: page.count("dialog [role=alert]"))
    assert "Allowed" not in page.lines("dialog")[0]
    answer(page, "Close")
    page.failOnce("**/api/v1/acl?*")
    page.fill("Subject or topic filter contains", "other")
    page.see("unreachable")
    assert page.count("main tbody tr") == 0, "the rows of the previous search pass for the result"


def test_the_warning_about_a_new_sink_is_shown(page: Page, node: Node) -> None:
    node.api.keep_history("late/#", bytes_max=1 << 28)
    with receiving_with_headers(lambda *_: 200) as url:
        page.open("sinks")
        page.press("Add a sink")
        page.fill("Name", "late")
        page.fill("Topic filters", "late/#")
        page.fill("URL", url)
        page.choose("Start with", "a time in history")
        page.fill("Start time", "2020-01-01T00:00")
        answer(page, "Add")
        page.see("the sink may miss messages")


def test_a_rule_is_edited_in_one_request_and_never_doubled(page: Page, node: Node) -> None:
    def edit(number: int, pattern: str) -> None:
        page.press(f"Edit rule {number}")
        page.fill("Topic filter", pattern)
        page.press("Preview")
        page.see("none would lose access")

    def own() -> list[tuple[int, str]]:
        return [(it["id"], it["pattern"]) for it in node.api.get("/acl")["rules"] if it["who"] == "user:ben"]

    rule = OPEN | {"who": "user:ben", "pattern": "one"}
    page.open("rules")
    first = node.api.call("POST", "/acl", rule, 201)["id"]
    page.press("Refresh")
    edit(first, "two")
    page.requests()
    answer(page, "Change the rule")
    assert page.requests() == [f"PUT /api/v1/acl/{first}"]
    [(second, pattern)] = own()
    assert pattern == "two"

    edit(second, "three")
    theirs = node.api.call("PUT", f"/acl/{second}", rule | {"pattern": "theirs"})
    assert node.api.call("PUT", f"/acl/{second}", rule | {"pattern": "theirs"}) == theirs, "a retry fails"
    page.press("Change the rule")
    page.see(f"There is no rule {second}")
    assert own() == [(theirs["id"], "theirs")]


def test_an_open_form_brings_back_nothing_that_was_removed(page: Page, node: Node) -> None:
    for view, button, route, body, refusal in [
        ("bans", "Edit the ban of user:gone", "/bans/user:gone", {}, "has been lifted"),
        ("history", "Edit gone", "/history-rules/gone", {"for_s": 3600}, "has been removed"),
    ]:
        node.api.call("PUT", route, body)
        page.open(view)
        page.reload()
        page.press(button)
        node.api.call("DELETE", route, status=204)
        page.press("Save")
        page.see(refusal)
        answer(page, "Cancel")
        node.api.call("DELETE", route, status=404)


def test_the_credentials_of_a_sink_are_removed_and_reach_no_new_address_unasked(page: Page, node: Node) -> None:
    def stored() -> tuple[int, list[str]]:
        [sink] = [it for it in node.api.get("/sinks")["sinks"] if it["name"] == "hook"]
        return sink["secret_count"], sink["header_names"]

    def move(url: str) -> None:
        page.press("Edit hook")
        page.fill("URL", url)
        page.press("Save")
        page.see("Headers: authorization")

    credentials = {"secrets": [SECRET], "headers": {"authorization": "Bearer CANARY"}}
    requests = []
    with receiving_with_headers(lambda *_: 200) as old, receiving_with_headers(lambda headers, _: requests.append(headers) or 200) as new:
        node.api.call("POST", "/sinks/hook", {"filters": ["hook"], "url": old} | credentials, 201)
        page.open("sinks")
        page.press("Refresh")
        move(new)
        answer(page, "Continue")
        assert stored() == (0, [])
        assert requests and not any(it["authorization"] or it["webhook-signature"] for it in requests)

        node.api.call("PUT", "/sinks/hook", credentials)
        page.reload()
        move(old)
        page.tick("Keep them, and use them for the new address")
        answer(page, "Continue")
        for what, left in (("headers", (1, [])), ("secrets", (0, []))):
            page.reload()
            page.press("Edit hook")
            page.tick(f"Remove the stored {what}")
            answer(page, "Save")
            assert stored() == left


def test_a_node_that_hangs_is_not_called_healthy(node: Node) -> None:
    """Without HAProxy, which would answer in place of the node. The verdict has to come while the request is still waiting."""
    with contextlib.closing(Page(f"http://127.0.0.1:{node.http}/")) as page:
        page.open("bans")
        sign_in(page, node.token)
        wait_until("the page has a verdict", 30, lambda: page.count("#health:visible"))
        node.signal(signal.SIGSTOP)
        try:
            wait_until("the verdict is withdrawn", 60, lambda: page.lines("#health") == ["Not responding"])
            assert page.count("main.stale") == 1
        finally:
            node.signal(signal.SIGCONT)
        wait_until("the page recovers", 60, lambda: page.count("main.stale") == 0)
