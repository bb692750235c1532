"""Measures a sink from one node to a receiver that discards: a batched, signed webhook, or a bridge. Needs a release build and an idle machine.

    python tests/outer/sinks/scale.py --magpie target/release/magpie [--to mosquitto] [--rate 50000] [--seconds 20]

It prints the node's CPU time per message without and with a sink, the sink's lag at the given rate, and how fast a backlog is sent.
"""

import argparse
import contextlib
import http.server
import os
import subprocess
import sys
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

import servers
from gate import spawn
from operator_commands import Operator, new_secret

from nodes import Cluster
from report import check, say, wait_until


class Discarding(http.server.ThreadingHTTPServer):
    request_queue_size = 128


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        self.rfile.read(int(self.headers["content-length"]))
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def receiver(arguments, operator):
    """Yields the options of a sink for it."""
    if arguments.to == "webhook":
        with Discarding(("127.0.0.1", 0), Handler) as server:
            spawn(server.serve_forever)
            yield "--url", f"http://127.0.0.1:{server.server_port}/", "--secret-file", operator.file("sink.secret", new_secret())
            server.shutdown()
    elif arguments.to == "cluster":
        with Cluster(arguments.magpie, count=1) as cluster:
            yield "--url", f"mqtt://127.0.0.1:{cluster.nodes[0].mqtt}"
    else:
        with servers.mosquitto(operator.home) as port:
            yield "--url", f"mqtt://127.0.0.1:{port}", "--mqtt-version", "5" if arguments.to == "mosquitto" else "3.1.1"


@contextlib.contextmanager
def load(arguments, node):
    """QoS 1 messages of 64 bytes on 50 topics, each with one MQTT subscriber. Prints the load generator's report at the end."""
    command = [arguments.magpie, "bench", "pubsub", "--hosts", f"{node.host}:{node.mqtt}", "-q", "1", "--rate", str(arguments.rate),
               "--duration", f"{arguments.seconds}s", "--topic-prefix", "load", "--pid", str(node.process.pid)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        yield process
        say(process.communicate(timeout=arguments.seconds + 60)[0])
    check(process.returncode == 0, "the load generator failed")


def cpu_s(node):
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def measure(arguments, operator, options):
    node = operator.node
    say("== Without a sink")
    with load(arguments, node):
        pass

    say("== With a sink")
    operator.sink("add", "load", "--filter", "load/#", *options, "--batch", arguments.batch, "--bytes", "8GiB")
    lags = []
    with load(arguments, node) as process:
        while process.poll() is None:
            lags.append(operator.status("load"))
            time.sleep(1)
    caught_up = wait_until("the sink has no lag", 60, lambda: operator.status("load")["lag_messages"] == 0)
    say(f"{operator.status('load')['delivered']} messages delivered; lag at most {max(one['lag_messages'] for one in lags)} messages and "
        f"{max(one['lag_ms'] for one in lags)} ms; no lag {caught_up:.1f} s after the load ended\n")

    say("== A paused sink collects a backlog, and then sends it")
    operator.sink("pause", "load")
    with load(arguments, node):
        pass
    time.sleep(2)
    backlog, before = (operator.status("load")[name] for name in ("lag_messages", "delivered"))
    began, cpu_before = time.monotonic(), cpu_s(node)
    operator.sink("resume", "load")
    wait_until("the backlog is sent", 90, lambda: operator.status("load")["delivered"] - before >= backlog, every=0.25)
    took, cpu = time.monotonic() - began, cpu_s(node) - cpu_before
    say(f"{backlog} messages in {took:.1f} s: {backlog / took:,.0f} a second, {cpu / backlog * 1e6:.1f} µs of the node's CPU each")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--to", choices=["webhook", "cluster", "mosquitto", "mosquitto-3.1.1"], default="webhook")
    parser.add_argument("--rate", type=int, default=50_000, help="messages a second")
    parser.add_argument("--seconds", type=int, default=20, help="of each of the three loads")
    parser.add_argument("--batch", type=int, default=1000)
    arguments = parser.parse_args()
    arguments.magpie = arguments.magpie.resolve()
    with Cluster(arguments.magpie, count=1) as cluster:
        operator = Operator(arguments.magpie, cluster)
        with receiver(arguments, operator) as options:
            measure(arguments, operator, options)


if __name__ == "__main__":
    main()
