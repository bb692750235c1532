"""Receivers, each on its own port: Mosquitto, Express, tansu and an HTTPS server."""

import contextlib

from kit import mosquitto as broker
from kit import programs, webhook
from kit.ports import can_connect, free_ports

# Prints the parsed body of each request.
EXPRESS = """
const express = require('express');
express().use(express.json()).post('/', (request, response) => {
  console.log(JSON.stringify(request.body ?? {}));
  response.sendStatus(200);
}).listen(Number(process.argv[1]), '127.0.0.1');
"""


@contextlib.contextmanager
def listening(command, log, port):
    """Runs a program, and waits until it listens."""
    with programs.running(command, log) as program:
        program.wait_until(f"{command[0]} listens", lambda: can_connect(port), 30)
        yield


@contextlib.contextmanager
def mosquitto(home, *settings):
    """Yields its port. It keeps all messages for a slow subscriber."""
    port = free_ports(1)
    with broker.mosquitto(home, port, "max_queued_messages 0\nset_tcp_nodelay true", listener="\n".join(settings)):
        yield port


@contextlib.contextmanager
def express(home):
    """Yields its URL, and the file with the bodies."""
    port, log = free_ports(1), home / "express.log"
    with listening(["node", "-e", EXPRESS, port], log, port):
        yield f"http://127.0.0.1:{port}/", log


@contextlib.contextmanager
def tansu(program, home, topic):
    """Yields the port of a Kafka server that shares no code with librdkafka."""
    port = free_ports(1)
    url = f"tcp://127.0.0.1:{port}"
    with listening([program, "broker", "--listener-url", url, "--advertised-listener-url", url], home / "tansu.log", port):
        programs.run([program, "topic", "create", "--broker", url, "--partitions", "4", topic], 30)
        yield port


@contextlib.contextmanager
def https_receiver(tls):
    """Yields its URL and the headers and bodies of its requests, without probes."""
    requests = []

    def take(headers, body):
        if body != b"[]":
            requests.append((dict(headers), body))
        return 204

    with webhook.receiving_with_headers(take, tls) as url:
        yield f"{url}hook", requests
