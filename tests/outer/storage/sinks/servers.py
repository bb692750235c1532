"""Other people's servers, each on a port of its own: Mosquitto, Express and tansu."""

import contextlib
import os
import shutil
import socket
import subprocess

from nodes import free_ports
from report import check, wait_until

# Prints the parsed body of each request.
EXPRESS = """
const express = require('express');
express().use(express.json()).post('/', (request, response) => {
  console.log(JSON.stringify(request.body ?? {}));
  response.sendStatus(200);
}).listen(Number(process.argv[1]), '127.0.0.1');
"""


@contextlib.contextmanager
def running(command, log, port=None, **options):
    """Yields the process, once it listens if it has a port. Its output goes to the file `log`."""
    with log.open("w") as output, subprocess.Popen(list(map(str, command)), stdout=output, stderr=output, **options) as process:
        def listens():
            check(process.poll() is None, f"{command[0]} has ended: {log.read_text()}")
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0
        try:
            if port:
                wait_until(f"{command[0]} listens", 30, listens)
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def mosquitto(home, *settings):
    """Yields its port. It keeps all messages for a slow subscriber."""
    port = free_ports(1)
    config = home / f"mosquitto-{port}.conf"
    lines = [f"listener {port} 127.0.0.1", "allow_anonymous true", "max_queued_messages 0", "set_tcp_nodelay true", *settings]
    # It would otherwise switch to a user that cannot read the files.
    config.write_text("\n".join(lines + ["user root"] * (os.geteuid() == 0)) + "\n")
    with running([shutil.which("mosquitto") or "/usr/sbin/mosquitto", "-c", config], config.with_suffix(".log"), port):
        yield port


@contextlib.contextmanager
def express(home):
    """Yields its URL, and the file with the bodies."""
    port, log = free_ports(1), home / "express.log"
    with running(["node", "-e", EXPRESS, port], log, port):
        yield f"http://127.0.0.1:{port}/", log


@contextlib.contextmanager
def tansu(home, topic):
    """Yields the port of a Kafka server that shares no code with librdkafka."""
    check(shutil.which("tansu"), "tansu is not on the PATH; .ci/run --long installs it")
    port = free_ports(1)
    url = f"tcp://127.0.0.1:{port}"
    with running(["tansu", "broker", "--listener-url", url, "--advertised-listener-url", url], home / "tansu.log", port):
        subprocess.run(["tansu", "topic", "create", "--broker", url, "--partitions", "4", topic], capture_output=True, timeout=30, check=True)
        yield port
