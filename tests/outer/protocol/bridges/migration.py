"""Follows docs/guides/migration.md from a running Mosquitto, with the guide's own blocks. `bridge.py` runs it."""

import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from clients import ANSWER_S, Paho
from nodes import free_ports, http
from report import check, wait_until

DOCS = Path(__file__).parents[2] / "docs"
# More than Mosquitto queues by default.
RETAINED = 1500


def block(language):
    text = (DOCS / "guides" / "migration.md").read_text()
    return re.search(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)[1]


@contextmanager
def running(command, log, **options):
    with log.open("w") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, **options)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def await_line(log, text):
    wait_until(f"{log.name} has {text!r}", ANSWER_S, lambda: text in log.read_text())


def retain_many(port, prefix):
    values = {f"{prefix}/{number}": b"first" for number in range(RETAINED)}
    with closing(Paho(port, 5)) as writer:
        for sent in [writer.send(topic, value, 1, retain=True) for topic, value in values.items()]:
            writer.outcome(sent)
    return values


def check_retained(port, topic_filter, expected):
    with closing(Paho(port, 5)) as reader:
        reader.subscribe((topic_filter, 0))
        found = {it.topic: it.payload for it in reader.take(len(expected)) + reader.settle(0.3)}
    check(found == expected, f"the retained values differ: {sorted(found.items() ^ expected.items())[:6]}")


def move(mosquitto, home, node):
    port = free_ports(1)
    config = home / "old.conf"
    data = home / "old"
    data.mkdir()
    # Mosquitto gives up being root.
    data.chmod(0o777)
    config.write_text(f"listener {port} 127.0.0.1\nallow_anonymous true\npersistence true\npersistence_location {data}/\n")
    script = block("sh").replace("old.example.com", f"127.0.0.1:{port}")
    script = script.replace("relay:secret@magpie.example.com", f"127.0.0.1:{node.mqtt}").replace("python", f"exec {sys.executable}")
    check("example.com" not in script, f"the guide has other addresses now: {script}")

    def relay(command=script):
        return running(["sh", "-c", command], home / "relay.log", cwd=DOCS / "examples" / "python")

    with ExitStack() as stack:
        def start():
            process = stack.enter_context(running([mosquitto, "-c", config], home / "old.log"))
            await_line(home / "old.log", "running")
            return process

        def connect(side):
            return stack.enter_context(closing(Paho(side, 4)))

        def exchange(number):
            """Each side publishes one message, and both receive just these two. A reconnect may repeat those of earlier exchanges."""
            for client in (old, new):
                client.unsubscribe(f"chat/{number - 1}")
                client.settle(0)
                client.subscribe((f"chat/{number}", 1))
            old.publish(f"chat/{number}", b"old", 1)
            new.publish(f"chat/{number}", b"new", 1)
            for client in (old, new):
                found = sorted(it.payload for it in client.take(2, 3 * ANSWER_S) + client.settle(0.5))
                check(found == [b"new", b"old"], f"received {found}")

        def change(client, topic, value):
            client.publish(topic, value, 1, retain=True)
            values[topic] = value

        # The copy needs no change to Mosquitto.
        broker = start()
        values = retain_many(port, "status")
        old = connect(port)
        new = connect(node.mqtt)

        # A cluster that does not accept the relay must not use up the only copy of a QoS 0 message.
        values["status/once"] = b"QoS 0"
        old.publish("status/once", values["status/once"], 0, retain=True)
        with socket.create_server(("127.0.0.1", 0)) as silent, relay(script.replace(f":{node.mqtt}", f":{silent.getsockname()[1]}")):
            await_line(home / "old.log", "as relay-1")
            old.settle(0.5)

        with relay():
            for side in ("OLD", "NEW"):
                await_line(home / "relay.log", f"{side}: subscribed")
            exchange(1)
            check_retained(node.mqtt, "status/#", values)

        # An outage needs the guide's queue limit.
        broker.terminate()
        broker.wait()
        config.write_text(config.read_text() + block("conf"))
        start()
        old = connect(port)
        values |= retain_many(port, "status/later")
        change(new, "status/1", b"newer in the cluster")
        change(old, "status/2", b"newer in the old broker")
        change(new, "status/3", b"")
        change(old, "status/4", b"")
        with relay() as process:
            exchange(2)
            process.send_signal(signal.SIGSTOP)
            check(http(node.http, "/api/v1/clients/relay-1", "DELETE", token=node.token)[0] == 204, "the relay is not connected")
            change(new, "status/5", b"newer at a reconnect")
            process.send_signal(signal.SIGCONT)
            await_line(home / "relay.log", "reconnecting")
            exchange(3)
            for side in (port, node.mqtt):
                check_retained(side, "status/#", {topic: value for topic, value in values.items() if value})

            # A message that is too large does not cause endless reconnects.
            old.publish("chat/huge", bytes(9 << 20), 1)
            await_line(home / "relay.log", "'chat/huge', which is dropped")
            exchange(4)
            old.publish("chat/large", bytes(2 << 20), 1)
            await_line(home / "relay.log", "'chat/large', which stays queued")
