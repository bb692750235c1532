"""Follows docs/guides/migration.md from a running Mosquitto, with the guide's own blocks."""

import signal
import socket
import sys
from contextlib import ExitStack, closing

from clients import ANSWER_S, Paho
from kit import manual
from kit.cluster import free_ports
from kit.mosquitto import mosquitto
from kit.programs import running
from report import check

# More than Mosquitto queues by default.
RETAINED = 1500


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


def move(home, node):
    port = free_ports(1)
    settings = f"persistence true\npersistence_location {home}/\n"
    script = manual.blocks("guides/migration.md", "sh")[0].replace("old.example.com", f"127.0.0.1:{port}")
    script = script.replace("relay:secret@magpie.example.com", f"127.0.0.1:{node.mqtt}").replace("python", f"exec {sys.executable}")
    check("example.com" not in script, f"the guide has other addresses now: {script}")

    def relay(command=script):
        return running(["sh", "-c", command], home / "relay.log", cwd=manual.DOCS / "examples/python")

    with ExitStack() as stack:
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
        broker = stack.enter_context(mosquitto(home, port, settings))
        values = retain_many(port, "status")
        old = connect(port)
        new = connect(node.mqtt)

        # A cluster that does not accept the relay must not use up the only copy of a QoS 0 message.
        values["status/once"] = b"QoS 0"
        old.publish("status/once", values["status/once"], 0, retain=True)
        with socket.create_server(("127.0.0.1", 0)) as silent, relay(script.replace(f":{node.mqtt}", f":{silent.getsockname()[1]}")):
            broker.await_output("as relay-1")
            old.settle(0.5)

        with relay() as program:
            for side in ("OLD", "NEW"):
                program.await_output(f"{side}: subscribed")
            exchange(1)
            check_retained(node.mqtt, "status/#", values)

        # An outage needs the guide's queue limit.
        broker.process.terminate()
        broker.process.wait()
        stack.enter_context(mosquitto(home, port, settings + manual.blocks("guides/migration.md", "conf")[0]))
        old = connect(port)
        values |= retain_many(port, "status/later")
        change(new, "status/1", b"newer in the cluster")
        change(old, "status/2", b"newer in the old broker")
        change(new, "status/3", b"")
        change(old, "status/4", b"")
        with relay() as program:
            exchange(2)
            program.process.send_signal(signal.SIGSTOP)
            node.api.call("DELETE", "/clients/relay-1", status=204)
            change(new, "status/5", b"newer at a reconnect")
            program.process.send_signal(signal.SIGCONT)
            program.await_output("reconnecting")
            exchange(3)
            for side in (port, node.mqtt):
                check_retained(side, "status/#", {topic: value for topic, value in values.items() if value})

            # A message that is too large does not cause endless reconnects.
            old.publish("chat/huge", bytes(9 << 20), 1)
            program.await_output("'chat/huge', which is dropped")
            exchange(4)
            old.publish("chat/large", bytes(2 << 20), 1)
            program.await_output("'chat/large', which stays queued")
