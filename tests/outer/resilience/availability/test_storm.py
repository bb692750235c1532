"""All clients connect at once, and a third of them again when their node is killed. Established clients and health checks must not notice."""

import contextlib
import json
import signal
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import login_services
from rig import metric, secure

from kit.mqtt.blocking import Client
from nodes import Cluster, Node
from report import check, wait_until

SUBSCRIPTIONS = 5
# The rate of the probes, which sample time evenly: one that is held up also counts for those that it kept from being sent.
PROBE_EVERY_S = 0.02


def probe_acknowledgements(client: Client, stop: threading.Event) -> list[float]:
    waits, due = [], time.monotonic()
    while not stop.wait(max(due - time.monotonic(), 0)):
        began = time.monotonic()
        client.publish(f"probe/{len(waits) % 97}", b"x", seconds=60)
        while due <= (now := time.monotonic()):
            waits.append(now - max(due, began))
            due += PROBE_EVERY_S
    return waits


def probe_readiness(node: Node, stop: threading.Event) -> list[str]:
    failures = []
    while not stop.wait(0.1):
        status, why = node.readiness()
        if status != 200:
            failures.append(f"{node.name}: {why.strip()}")
    return failures


@contextlib.contextmanager
def probed(nodes: list[Node], figures: list[str], phase: str) -> Iterator[None]:
    stop, began = threading.Event(), time.monotonic()
    clients = [Client(node.mqtt, f"probe-{node.name}-{len(figures)}", 4) for node in nodes]
    with ThreadPoolExecutor(2 * len(nodes)) as pool:
        publishers = [pool.submit(probe_acknowledgements, client, stop) for client in clients]
        checkers = [pool.submit(probe_readiness, node, stop) for node in nodes]
        try:
            yield
        finally:
            stop.set()
    waits = sorted(wait for it in publishers for wait in it.result())
    failures = [failure for it in checkers for failure in it.result()]
    figures.append(f"{phase}: {time.monotonic() - began:.1f} s, PUBACK p99 {waits[len(waits) * 99 // 100] * 1000:.0f} ms, max {waits[-1] * 1000:.0f} ms")
    check(not failures, f"{len(failures)} readiness checks failed, first {failures[:1]}; {figures}")


def freeze_one(magpie: Path) -> str:
    """A node that stops without closing its sockets is replaced only after the election timeout."""
    figures: list[str] = []
    cluster = Cluster(magpie)
    for node in cluster.nodes:
        # All timeouts are four times as long, so that a busy machine has time for the election.
        node.environment["MAGPIE_CLUSTER__PAUSE_MAX"] = "2s"
    with cluster:
        *survivors, frozen = cluster.nodes
        wait_until("the node leads a partition", 30, lambda: metric([frozen], "magpie_raft_leading") > 0)
        with probed(survivors, figures, "failover"):
            frozen.signal(signal.SIGSTOP)
            time.sleep(10)
        for node in cluster.nodes:
            node.kill()
    return figures[0]


def run(magpie: Path, clients: int, has_tls: bool = True, has_token: bool = False) -> str:
    cluster, figures = Cluster(magpie), []
    tls_ports = secure(cluster)
    ports = tls_ports if has_tls else [node.mqtt for node in cluster.nodes]
    command = [str(magpie), "bench", "storm", "--json", "--duration=10m", f"--clients={clients}", f"--subscriptions={SUBSCRIPTIONS}"]
    command.append("--hosts=" + ",".join(f"127.0.0.1:{port}" for port in ports))
    if has_tls:
        command.append(f"--cafile={cluster.home / 'ca.pem'}")
    if has_token:
        (cluster.home / "jwt").write_text(login_services.SECRET)
        for node in cluster.nodes:
            node.environment["MAGPIE_AUTH__JWT_SECRET_FILE"] = str(cluster.home / "jwt")
        command += ["-u", "ann", "-P", login_services.token({"exp": int(time.time()) + 3600})]
    with cluster, contextlib.ExitStack() as stack:
        *survivors, lost = cluster.nodes

        def wait_for_all(nodes: list[Node]) -> None:
            # The nodes count every five seconds, so the report of the generator has the exact times.
            wait_until("all clients are subscribed", 180, lambda: metric(nodes, "magpie_subscriptions") == clients * SUBSCRIPTIONS, every=0.5)

        def handshakes() -> list[float]:
            return [metric(survivors, f'magpie_tls_handshakes_total{{kind="{kind}"') for kind in ("full", "resumed")]

        with probed(cluster.nodes, figures, "connect"):
            generator = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(generator.kill)
            wait_for_all(cluster.nodes)
        before = handshakes()
        with probed(survivors, figures, "failover"):
            lost.kill()
            killed = time.monotonic()
            wait_for_all(survivors)
            # Until the node is declared down, and what it held is released.
            time.sleep(max(killed + 13 - time.monotonic(), 0))
        full, resumed = (after - it for after, it in zip(handshakes(), before))
        generator.send_signal(signal.SIGINT)
        report = json.loads(generator.communicate(timeout=60)[0])
    figures.append(f"all connected after {', '.join(f'{it:.1f} s' for it in report['recoveries_s'])}; {report['attempts']} attempts")
    figures.append(f"after the kill {resumed:.0f} resumed and {full:.0f} full handshakes")
    check(report["lost"][:2] == [0, 0] and report["lost"][2] > 0 and report["sessions_lost"] == 0, f"established clients were dropped: {report}")
    check(not has_tls or resumed > 0.95 * (full + resumed), f"too few resumptions: {figures}")
    return "; ".join(figures)
