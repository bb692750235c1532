"""All clients connect at once, and a third of them again when their node is killed. Established clients and health checks must not notice."""

import contextlib
import json
import signal
import subprocess
import time

import pytest

from kit import logins
from kit.cluster import Cluster, Node
from report import wait_until
from resilience.availability.certificates import secure
from resilience.availability.probes import probed, total

pytestmark = pytest.mark.release

SUBSCRIPTIONS = 5


@pytest.mark.parametrize(("has_tls", "has_token"), [
    pytest.param(True, False, id="tls"),
    pytest.param(True, True, id="tokens", marks=pytest.mark.long),
    pytest.param(False, False, id="plain_tcp", marks=pytest.mark.long),
])
@pytest.mark.timeout(1200)
def test_a_storm_drops_no_established_client(magpie, long, has_tls, has_token):
    clients = 15_000 if long else 600
    cluster = Cluster(magpie)
    tls_ports = secure(cluster)
    ports = tls_ports if has_tls else [node.mqtt for node in cluster.nodes]
    command = [str(magpie), "bench", "storm", "--json", "--duration=10m", f"--clients={clients}", f"--subscriptions={SUBSCRIPTIONS}"]
    command.append("--hosts=" + ",".join(f"127.0.0.1:{port}" for port in ports))
    if has_tls:
        command.append(f"--cafile={cluster.home / 'ca.pem'}")
    if has_token:
        (cluster.home / "jwt").write_text(logins.SECRET)
        cluster.configure({"auth.jwt_secret_file": cluster.home / "jwt"})
        command += ["-u", "ann", "-P", logins.token({"exp": int(time.time()) + 3600})]
    with cluster, contextlib.ExitStack() as stack:
        *survivors, lost = cluster.nodes

        def wait_for_all(nodes: list[Node]) -> None:
            # The nodes count every five seconds, so the report of the generator has the exact times.
            wait_until("all clients are subscribed", 180, lambda: total(nodes, "magpie_subscriptions") == clients * SUBSCRIPTIONS, every=0.5)

        def handshakes() -> list[float]:
            return [total(survivors, "magpie_tls_handshakes_total", kind=kind) for kind in ("full", "resumed")]

        with probed(cluster.nodes, "connect"):
            generator = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
            stack.callback(generator.kill)
            wait_for_all(cluster.nodes)
        before = handshakes()
        with probed(survivors, "failover"):
            lost.kill()
            killed = time.monotonic()
            wait_for_all(survivors)
            # Until the node is declared down, and what it held is released.
            time.sleep(max(killed + 13 - time.monotonic(), 0))
        full, resumed = (after - it for after, it in zip(handshakes(), before))
        generator.send_signal(signal.SIGINT)
        report = json.loads(generator.communicate(timeout=60)[0])
    print(f"all connected after {', '.join(f'{it:.1f} s' for it in report['recoveries_s'])}; {report['attempts']} attempts")
    print(f"after the kill {resumed:.0f} resumed and {full:.0f} full handshakes")
    assert report["lost"][:2] == [0, 0] and report["lost"][2] > 0 and report["sessions_lost"] == 0, f"established clients were dropped: {report}"
    assert not has_tls or resumed > 0.95 * (full + resumed), "too few resumptions"


def test_the_others_stay_ready_beside_a_silent_node(magpie):
    """A node that stops without closing its sockets is replaced only after the election timeout."""
    # All timeouts are four times as long, so that a busy machine has time for the election.
    with Cluster(magpie, settings={"cluster.pause_max": "2s"}) as cluster:
        *survivors, frozen = cluster.nodes
        wait_until("the node leads a partition", 30, lambda: frozen.api.metric("magpie_raft_leading") > 0)
        with probed(survivors, "failover"):
            frozen.signal(signal.SIGSTOP)
            time.sleep(10)
        for node in cluster.nodes:
            node.kill()
