"""The dashboard's pages of history and sinks."""

import base64
import json
from urllib.parse import quote

import pytest

import packets
from administration.dashboard.actions import HISTORY_TOPIC, MARKUP, shows
from kit.mqtt.blocking import Client
from kit.webhook import receiving_with_headers
from report import wait_until

pytestmark = pytest.mark.browser

SECRETS = ["whsec_" + base64.b64encode(bytes([byte]) * 24).decode() for byte in b"ab"]


def publish(node, topic, payloads):
    """Returns the ids."""
    body = {"messages": [{"topic": topic, "payload": payload, "sender": MARKUP} for payload in payloads]}
    return [result["id"] for result in node.api.call("POST", "/publish", body)["results"]]


def limits(node):
    return [(rule["filter"], rule["for_s"], rule["bytes_max"], rule["user_bytes_per_day"]) for rule in node.ctl_json("history", "list")["rules"]]


def test_history_rules_are_added_changed_and_removed(page, nodes):
    """Leaves a rule for the later tests."""
    page.open("history")
    page.press("Add a rule")
    page.fill("Topic filter", "a/#/b")
    page.press("Add")
    page.see("not its last level")
    page.fill("Topic filter", "kept/#")
    page.fill("Keep for", "36")
    page.choose("Keep for: unit", "hours")
    page.fill("Daily quota", "512")
    page.press("Add")
    page.see("1 d 12 h")
    page.press("Add a rule")
    page.fill("Topic filter", "kept/#")
    page.press("Add")
    page.see("This filter has a rule already")
    page.fill("Topic filter", HISTORY_TOPIC)
    page.press("Add")
    page.see(f'also match the rule "{HISTORY_TOPIC}"')
    assert page.count("img") == 0, "a topic filter became markup"
    page.press(f"Remove {HISTORY_TOPIC}")
    page.see("permanently deletes its history")
    page.press("Remove")
    page.rows(1)
    page.press("Edit kept/#")
    page.fill("Budget", "1.5")
    page.press("Save")
    page.see("1.5 GiB")
    assert limits(nodes[1]) == [("kept/#", 36 * 3600, 3 << 29, 512 << 10)], f"the rules are {limits(nodes[1])}"
    page.see("512 KiB")
    page.press("Edit kept/#")
    page.fill("Daily quota", "0")
    page.tick("Also keep QoS 0 messages")
    page.press("Save")
    page.see("With QoS 0 messages")
    wait_until("the quota is removed", 15, lambda: limits(nodes[1]) == [("kept/#", 36 * 3600, 3 << 29, 0)])


def test_history_is_paged_both_ways_stays_text_and_is_erased(page, nodes):
    ids = publish(nodes[1], HISTORY_TOPIC, [f"{MARKUP} 12345678901234567{number:02}" for number in range(60)])
    newest_first = ids[::-1]
    page.open("history")
    page.follow("Browse a topic")
    page.fill("Topic", HISTORY_TOPIC)
    shows(page, newest_first[:50])
    page.press("Next")
    shows(page, newest_first[50:])
    page.press(ids[1])
    page.see(f"{MARKUP} 1234567890123456701")
    assert page.count("img") == 0, "a message became markup"
    page.press("Close")
    page.press(f"Erase {ids[1]}")
    page.press("Erase")
    del ids[1]
    shows(page, ids[8::-1])
    page.fill("From, oldest first", "2020-01-01T00:00")
    shows(page, ids[:50])
    page.press("Next")
    shows(page, ids[50:])
    page.fill("Topic", "elsewhere")
    wait_until("a topic without a rule is reported", 15, lambda: page.count("main [role=alert]"))
    page.rows(0)
    page.fill("Topic", HISTORY_TOPIC)
    page.rows(50)
    page.press("Erase the topic")
    page.press("Erase")
    page.see("The history has no such messages")
    assert nodes[2].ctl_json("history", "show", HISTORY_TOPIC)["messages"] == [], "the topic is not erased"
    publish(nodes[1], HISTORY_TOPIC, ["x" * 500])


def test_a_sink_is_probed_paused_changed_and_resumed_and_shows_its_lag_but_no_secret(page, nodes):
    status = 401
    received = []

    def take(headers, body):
        answer = status
        if (event := json.loads(body)) and answer == 200:
            received.append((headers, event))
        return answer

    with receiving_with_headers(take) as url:
        page.open("sinks")
        page.press("Add a sink")
        page.fill("Name", "archive")
        page.fill("Topic filters", f"sent/{MARKUP}\n")
        page.fill("URL", f"{url}in?token=CANARY")
        page.fill("Signing secrets", SECRETS[0])
        page.fill("Headers", "Authorization: Bearer CANARY")
        page.press("Add")
        page.see("401")
        status = 200
        page.press("Add")
        page.see("running")

        status = 503
        ids = publish(nodes[1], f"sent/{MARKUP}", ["one", "two"])
        page.see("Last error")
        page.see("2 messages")
        page.resize(390)
        assert page.width() <= 390, f"the list is {page.width()} pixels wide"
        page.resize(1280)
        page.press("Pause archive")
        page.press("Pause")
        page.see("an operator paused it")
        status = 200
        page.press("Edit archive")
        page.fill("Signing secrets", "\n".join(SECRETS))
        page.tick("Also send QoS 0 messages")
        page.press("Save")
        page.see("With QoS 0 messages")
        page.press("Resume archive")
        page.press("Resume")
        page.see("0 messages")
        wait_until("the messages arrive", 15, lambda: {event["id"] for _, event in received} == set(ids))
        headers, _ = received[-1]
        assert len(headers["webhook-signature"].split()) == 2 and headers["authorization"] == "Bearer CANARY", f"the request has {headers}"
        markup = page.markup()
        assert page.count("img") == 0 and not any(secret in markup for secret in ("CANARY", *SECRETS)), "the page has markup or a secret of the sink"
        page.press("Remove archive")
        page.press("Remove")
        page.see("There are no sinks.")


def test_a_template_is_previewed_and_corrected_and_its_dead_letters_are_retried(page, nodes):
    bodies = []
    with receiving_with_headers(lambda _, body: bodies.append(body) or 200) as url:
        page.open("sinks")
        page.press("Add a sink")
        page.fill("Name", "shaped")
        page.fill("Topic filters", "shaped/#")
        page.fill("URL", url)
        page.click("dialog summary:text-is(\"Condition and template\")")
        page.fill("Condition", "json.t > 30")
        page.fill("Template", '{"n": {{ json.name }}}')
        page.fill("Sample payload", '{"t": "31"}')
        page.press("Preview")
        page.see("needs two numbers or two texts")
        page.fill("Sample payload", json.dumps({"t": 31, "name": MARKUP}))
        page.press("Preview")
        page.see("It is sent.")
        page.press("Add")
        page.see("Condition: json.t > 30")

        publish(nodes[1], f"shaped/{MARKUP}", [json.dumps({"t": 31, "label": it}) for it in (MARKUP, "second")])
        page.see("2 dead letters")
        page.press("Edit shaped")
        page.fill("Template", '{"n": {{ json.label }}}')
        page.press("Save")
        page.see("json.label")
        page.open("letters?sink=shaped")
        page.see("a value is missing")
        assert page.count("img") == 0, "the page has the markup of a message"
        page.press("Retry all")
        page.press("Retry")
        page.see("Retried 2 dead letters")
        page.see("There are no dead letters.")
        assert [json.loads(it) for it in bodies if it] == [{"n": MARKUP}, {"n": "second"}]
        nodes[0].ctl("sink", "remove", "shaped", "--yes")


def test_a_share_group_shows_its_backlog_and_leads_to_its_dead_letters(page, nodes):
    worker = Client(nodes[0].mqtt, "worker", clean=False, properties=packets.session_expiry(60))
    worker.subscribe("$share/pool/queued/#", qos=1)
    publish(nodes[1], "queued/a", ["refused", "one", "two"])
    worker.send(packets.packet(packets.PUBACK, worker.receive(packets.PUBLISH).packet_id.to_bytes(2, "big") + b"\x80"))
    worker.disconnect()
    page.open("shares")
    page.see("0 of 1")
    page.open(f"letters?share={quote('$share/pool/queued/#', safe='')}")
    page.see("a member answered with 0x80")
    page.press("Drop all")
    page.press("Drop")
    page.see("There are no dead letters.")
    assert nodes[0].api.get("/share-groups")["groups"][0]["backlog"] == 2
    nodes[0].ctl("dead-letters", "retry", "--share", "$share/pool/queued/#")
    worker = Client(nodes[0].mqtt, "worker", clean=False)
    for _ in range(2):
        worker.answer(worker.receive(packets.PUBLISH))
    worker.disconnect()
