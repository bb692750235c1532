"""The part of a stored sample that came with data format 4: history, an erasure, a membership, a sink's backlog, an API key and a very long topic."""

import json
import subprocess
import urllib.parse

import webhook
from nodes import http
from report import check, wait_until

TOPIC = "groups/42"
# The first ones are in history files, and the last ones only in the log.
FLUSHED = [f"flushed {number}" for number in range(6)]
LOGGED = [f"logged {number}" for number in range(3)]
ERASED = FLUSHED[2]
KEPT = [text for text in FLUSHED + LOGGED if text != ERASED]
BEN = ("-u", "ben", "-P", "battery staple")
# Stored under a shortened key from data format 5 on.
LONG_TOPIC = "long/" + "t" * 56_000
LONG_PAYLOAD = "p" * 100_000


def ctl(magpie, node, *arguments, stdin=None):
    command = [magpie, "ctl", "--http", f"{node.host}:{node.http}", "--token-file", node.directory.parent / "token", *arguments]
    done = subprocess.run(command, input=stdin or "", capture_output=True, text=True, timeout=120, check=False)
    check(done.returncode == 0, f"{arguments}: {done.stdout}{done.stderr}")
    return done.stdout


def mosquitto(tool, node, *arguments):
    done = subprocess.run([tool, "-p", str(node.mqtt), "-q", "1", *arguments], capture_output=True, text=True, timeout=90, check=False)
    check(done.returncode == 0, f"{tool} ended with {done.returncode}: {done.stdout[:500]}{done.stderr}")
    return done.stdout.splitlines()


def history(node, token):
    """The messages of the topic, oldest first."""
    status, page = http(node.http, f"/api/v1/messages/{urllib.parse.quote(TOPIC, safe='')}", token=token, seconds=30)
    check(status == 200, f"the history cannot be read: {status} {page}")
    return json.loads(page)["messages"][::-1]


def make(magpie, node, home):
    ctl(magpie, node, "history", "set", "groups/#", "--for", "3650d")
    (home / "api_key").write_text(ctl(magpie, node, "api-key", "add", "backend", "--scope", "backend").strip())
    ctl(magpie, node, "user", "add", "ben", stdin=BEN[-1])
    mosquitto("mosquitto_sub", node, "-i", "member", "-c", *BEN, "-t", "none", "-E")
    ctl(magpie, node, "membership", "add", "ben", TOPIC)
    with webhook.receiving(lambda _: 204) as url:
        ctl(magpie, node, "sink", "add", "archive", "--filter", "groups/#", "--url", url)
        ctl(magpie, node, "sink", "pause", "archive")
    mosquitto("mosquitto_pub", node, "-r", "-t", LONG_TOPIC, "-m", LONG_PAYLOAD)
    for text in FLUSHED:
        mosquitto("mosquitto_pub", node, "-t", TOPIC, "-m", text)
    (erased,) = [message["id"] for message in history(node, node.token) if message["payload"] == ERASED]
    ctl(magpie, node, "erasure", "message", TOPIC, erased)
    ctl(magpie, node, "erasure", "flush")
    for text in LOGGED:
        mosquitto("mosquitto_pub", node, "-t", TOPIC, "-m", text)


def check_stored(node, home):
    """Checks what can be read any number of times."""
    payloads = [message["payload"] for message in history(node, (home / "api_key").read_text())]
    check(payloads == KEPT, f"the history is {payloads}")
    retained = mosquitto("mosquitto_sub", node, "-t", "long/#", "-v", "-C", "1", "-W", "30")
    check(retained == [f"{LONG_TOPIC} {LONG_PAYLOAD}"], "the retained message with a long topic has changed")


def check_delivered(magpie, node):
    """Takes the member's queued messages and the sink's backlog."""
    queued = mosquitto("mosquitto_sub", node, "-i", "member", "-c", *BEN, "-t", "none", "-C", str(len(KEPT)), "-W", "60")
    check(queued == KEPT, f"the member received {queued}")
    bodies = []
    with webhook.receiving(lambda body: bodies.append(body) or 204) as url:
        ctl(magpie, node, "sink", "set", "archive", "--url", url)
        ctl(magpie, node, "sink", "resume", "archive")
        wait_until("the sink's backlog arrives", 60, lambda: all(text.encode() in b"".join(bodies) for text in KEPT))
        ctl(magpie, node, "sink", "pause", "archive")
    check(ERASED.encode() not in b"".join(bodies), "the sink received the erased message")
