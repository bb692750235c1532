"""Measures a sink from one node to a receiver that discards: a batched, signed webhook, or a bridge.

It prints the node's CPU time per message without and with a sink, the sink's lag at the given rate, and how fast a backlog is sent.
"""

import contextlib
import subprocess
import time

import pytest

from kit import webhook
from kit.cluster import Cluster
from report import wait_until
from storage.sinks import servers
from storage.sinks.operator_commands import Operator, new_secret

pytestmark = pytest.mark.timeout(0)


@contextlib.contextmanager
def receiver(to, operator):
    """Yields the options of a sink for it."""
    if to == "webhook":
        with webhook.receiving(lambda _: 204) as url:
            yield "--url", url, "--secret-file", operator.file("sink.secret", new_secret())
    elif to == "cluster":
        with Cluster(operator.node.magpie, count=1) as cluster:
            yield "--url", f"mqtt://127.0.0.1:{cluster.nodes[0].mqtt}"
    else:
        with servers.mosquitto(operator.home) as port:
            yield "--url", f"mqtt://127.0.0.1:{port}", "--mqtt-version", {"mosquitto": "5", "mosquitto-3.1.1": "3.1.1"}[to]


@contextlib.contextmanager
def load(parameter, node):
    """QoS 1 messages of 64 bytes on 50 topics, each with one MQTT subscriber. Prints the load generator's report at the end."""
    seconds = parameter("seconds", 20)
    command = [node.magpie, "bench", "pubsub", "--hosts", f"{node.host}:{node.mqtt}", "-q", "1", "--rate", str(parameter("rate", 50_000)),
               "--duration", f"{seconds}s", "--topic-prefix", "load", "--pid", str(node.process.pid)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        yield process
        print(process.communicate(timeout=seconds + 60)[0])
    assert process.returncode == 0, "the load generator failed"


def measure(parameter, operator, options):
    node = operator.node
    print("== Without a sink")
    with load(parameter, node):
        pass

    print("== With a sink")
    operator.sink("add", "load", "--filter", "load/#", *options, "--batch", parameter("batch", 1000), "--bytes", "8GiB")
    lags = []
    with load(parameter, node) as process:
        while process.poll() is None:
            lags.append(operator.status("load"))
            time.sleep(1)
    caught_up = wait_until("the sink has no lag", 60, lambda: operator.status("load")["lag_messages"] == 0)
    print(f"{operator.status('load')['delivered']} messages delivered; lag at most {max(one['lag_messages'] for one in lags)} messages and "
          f"{max(one['lag_ms'] for one in lags)} ms; no lag {caught_up:.1f} s after the load ended\n")

    print("== A paused sink collects a backlog, and then sends it")
    operator.sink("pause", "load")
    with load(parameter, node):
        pass
    time.sleep(2)
    backlog, before = (operator.status("load")[name] for name in ("lag_messages", "delivered"))
    began, cpu_before = time.monotonic(), node.cpu_s()
    operator.sink("resume", "load")
    wait_until("the backlog is sent", 90, lambda: operator.status("load")["delivered"] - before >= backlog, every=0.25)
    took, cpu = time.monotonic() - began, node.cpu_s() - cpu_before
    print(f"{backlog} messages in {took:.1f} s: {backlog / took:,.0f} a second, {cpu / backlog * 1e6:.1f} µs of the node's CPU each")


def test_sink_throughput(magpie, parameter):
    """`to` is webhook, cluster, mosquitto or mosquitto-3.1.1. Each of three loads has `rate` messages a second, for `seconds`."""
    with Cluster(magpie, count=1) as cluster:
        operator = Operator(cluster)
        with receiver(parameter("to", "webhook"), operator) as options:
            measure(parameter, operator, options)
