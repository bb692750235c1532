"""The dashboard's pages of history and sinks."""

import base64
import contextlib
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote

from backend import post
from dashboard_pages import MARKUP, ctl
from report import check, wait_until

TOPIC = f"kept/{MARKUP}"
MESSAGES = f"messages?topic={quote(TOPIC, safe='')}"
SECRETS = ["whsec_" + base64.b64encode(bytes([byte]) * 24).decode() for byte in b"ab"]


def publish(node, topic, payloads):
    """Returns the ids."""
    body = {"messages": [{"topic": topic, "payload": payload, "sender": MARKUP} for payload in payloads]}
    status, answer = post(node, body)
    check(status == 200, f"publishing gets {status} {answer}")
    return [result["id"] for result in answer["results"]]


def shows_ids(page, ids):
    wait_until(f"the list has {ids}", 15, lambda: page.lines("main tbody td:first-child") == ids)


def limits(node):
    return [(rule["filter"], rule["for_s"], rule["bytes_max"], rule["user_bytes_per_day"]) for rule in json.loads(ctl(node, "history", "list", "--json"))["rules"]]


def rules(page, nodes):
    """Leaves a rule for the later steps."""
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
    page.fill("Topic filter", TOPIC)
    page.press("Add")
    page.see(f'also match the rule "{TOPIC}"')
    check(page.count("img") == 0, "a topic filter became markup")
    page.press(f"Remove {TOPIC}")
    page.see("permanently deletes its history")
    page.press("Remove")
    page.rows(1)
    page.press("Edit kept/#")
    page.fill("Budget", "1.5")
    page.press("Save")
    page.see("1.5 GiB")
    check(limits(nodes[1]) == [("kept/#", 36 * 3600, 3 << 29, 512 << 10)], f"the rules are {limits(nodes[1])}")
    page.see("512 KiB")
    page.press("Edit kept/#")
    page.fill("Daily quota", "0")
    page.press("Save")
    wait_until("the quota is removed", 15, lambda: limits(nodes[1]) == [("kept/#", 36 * 3600, 3 << 29, 0)])


def browse_and_erase(page, nodes):
    ids = publish(nodes[1], TOPIC, [f"{MARKUP} 12345678901234567{number:02}" for number in range(60)])
    newest_first = ids[::-1]
    page.open("history")
    page.follow("Browse a topic")
    page.fill("Topic", TOPIC)
    shows_ids(page, newest_first[:50])
    page.press("Next")
    shows_ids(page, newest_first[50:])
    page.press(ids[1])
    page.see(f"{MARKUP} 1234567890123456701")
    check(page.count("img") == 0, "a message became markup")
    page.press("Close")
    page.press(f"Erase {ids[1]}")
    page.press("Erase")
    del ids[1]
    shows_ids(page, ids[8::-1])
    page.fill("From, oldest first", "2020-01-01T00:00")
    shows_ids(page, ids[:50])
    page.press("Next")
    shows_ids(page, ids[50:])
    page.fill("Topic", "elsewhere")
    wait_until("a topic without a rule is reported", 15, lambda: page.count("main [role=alert]"))
    page.rows(0)
    page.fill("Topic", TOPIC)
    page.rows(50)
    page.press("Erase the topic")
    page.press("Erase")
    page.see("The history has no such messages")
    check(json.loads(ctl(nodes[2], "history", "show", TOPIC, "--json"))["messages"] == [], "the topic is not erased")
    publish(nodes[1], TOPIC, ["x" * 500])


@contextlib.contextmanager
def webhook():
    """A server that answers with its `status`, and records the headers and the event of each accepted request in `received`."""
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body, status = json.loads(self.rfile.read(int(self.headers["content-length"]))), server.status
            if body and status == 200:
                server.received.append((self.headers, body))
            self.send_response(status)
            self.send_header("content-length", "0")
            self.end_headers()

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.status, server.received = 200, []
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def sinks(page, nodes):
    with webhook() as server:
        server.status = 401
        page.open("sinks")
        page.press("Add a sink")
        page.fill("Name", "archive")
        page.fill("Topic filters", f"sent/{MARKUP}\n")
        page.fill("URL", f"http://127.0.0.1:{server.server_port}/in?token=CANARY")
        page.fill("Signing secrets", SECRETS[0])
        page.fill("Headers", "Authorization: Bearer CANARY")
        page.press("Add")
        page.see("401")
        server.status = 200
        page.press("Add")
        page.see("running")

        server.status = 503
        ids = publish(nodes[1], f"sent/{MARKUP}", ["one", "two"])
        page.see("Last error")
        page.see("2 messages")
        page.resize(390)
        check(page.width() <= 390, f"the list is {page.width()} pixels wide")
        page.resize(1280)
        page.press("Pause archive")
        page.press("Pause")
        page.see("an operator paused it")
        server.status = 200
        page.press("Edit archive")
        page.fill("Signing secrets", "\n".join(SECRETS))
        page.press("Save")
        page.press("Resume archive")
        page.press("Resume")
        page.see("0 messages")
        wait_until("the messages arrive", 15, lambda: {event["id"] for _, event in server.received} == set(ids))
        headers, _ = server.received[-1]
        check(len(headers["webhook-signature"].split()) == 2 and headers["authorization"] == "Bearer CANARY", f"the request has {headers}")
        markup = page.markup()
        check(page.count("img") == 0 and not any(secret in markup for secret in ("CANARY", *SECRETS)), "the page has markup or a secret of the sink")
        page.press("Remove archive")
        page.press("Remove")
        page.see("There are no sinks.")
