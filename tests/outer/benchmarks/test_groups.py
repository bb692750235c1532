"""Measures group memberships at scale, on three nodes of this machine. Not part of any run: it needs a release build and an idle machine.

    python tests/outer/groups/scale.py --magpie target/release/magpie [--only connect|group|memory] [--groups N] [--members N] [--sessions N] [--memberships N]
"""

import argparse
import contextlib
import json
import statistics
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parent.parent))

import packets
from kit.logins import SECRET, token
from nodes import Cluster, Node, http
from report import Suite, check

BATCH = 1000
# Long enough for checkpoints to be written, and for freed memory to return to the system.
SETTLE_S = 15


@contextlib.contextmanager
def started(magpie: Path) -> Iterator[Cluster]:
    """Three nodes that accept tokens, with an ACL that denies by default."""
    cluster = Cluster(magpie)
    (cluster.home / "jwt").write_text(SECRET)
    for node in cluster.nodes:
        node.environment["MAGPIE_AUTH__JWT_SECRET_FILE"] = str(cluster.home / "jwt")
    with cluster:
        post(cluster.nodes[0], "/acl", {"effect": "allow", "action": "subscribe", "who": "everybody", "pattern": "inbox/%u"})
        yield cluster


def post(node: Node, path: str, body: dict[str, Any]) -> Any:
    """Retries after status 503, for up to a minute."""
    headers = {"Authorization": f"Bearer {node.token}", "Content-Type": "application/json"}
    request = urllib.request.Request(f"http://{node.host}:{node.http}/api/v1{path}", json.dumps(body).encode(), headers)
    deadline = time.monotonic() + 60
    while True:
        try:
            with urllib.request.urlopen(request, timeout=20) as response:
                return json.load(response)
        except urllib.error.HTTPError as error:
            check(error.code == 503 and time.monotonic() < deadline, f"POST {path}: {error.code} {error.read().decode()}")
            time.sleep(0.1)


def add(node: Node, memberships: Sequence[tuple[str, str]]) -> float:
    """Adds them one request at a time, and returns the seconds that it took."""
    began = time.monotonic()
    for at in range(0, len(memberships), BATCH):
        report = post(node, "/memberships", {"add": [{"user": user, "filter": group} for user, group in memberships[at:at + BATCH]]})
        check(not report["refused"], f"refused: {report['refused'][:1]}")
    return time.monotonic() - began


def connect(node: Node, user: str, device: str) -> packets.Raw:
    return packets.connected(node.mqtt, device, clean=False, properties=packets.session_expiry(3600), username=user, password=token({"sub": user}))


def metric(node: Node, name: str) -> float:
    _, text = http(node.http, "/metrics", token=node.token, seconds=20)
    return sum(float(line.split()[-1]) for line in text.splitlines() if line.startswith((f"{name} ", f"{name}{{")))


def measure_connect(options: argparse.Namespace) -> str:
    """The time to CONNACK for a user in many groups, with a new and with a resumed session."""
    results = []
    with started(options.magpie) as cluster:
        for user, suffix in (("exact", ""), ("wildcard", "/#")):
            add(cluster.nodes[0], [(user, f"{user}/{number}{suffix}") for number in range(options.groups)])
            for kind in ("new", "resumed"):
                times = []
                for number in range(3):
                    began = time.monotonic()
                    # A resumed session moves to another node.
                    client = connect(cluster.nodes[(number + (kind == "resumed")) % 3], user, f"{user}-{number}")
                    times.append(time.monotonic() - began)
                    payload = f"{kind} {number}"
                    post(cluster.nodes[0], "/publish", {"topic": f"{user}/{options.groups - 1}", "payload": payload, "qos": 1})
                    while not client.expect(packets.PUBLISH).endswith(payload.encode()):
                        pass
                    client.close(in_order=True)
                results.append(f"{user} filters, {kind} session: median {statistics.median(times):.3f} s, at most {max(times):.3f} s")
    return f"{options.groups} groups; " + "; ".join(results)


def measure_group(options: argparse.Namespace) -> str:
    """The time to build a large group whose members have offline sessions, and the bytes that one message to it adds to the log."""
    with started(options.magpie) as cluster:
        node = cluster.nodes[0]
        sessions = min(options.sessions, options.members)
        with ThreadPoolExecutor(32) as pool:
            list(pool.map(lambda number: connect(cluster.nodes[number % 3], f"u{number}", f"d{number}").close(in_order=True), range(sessions)))
        seconds = add(node, [(f"u{number}", "large/#") for number in range(options.members)])
        time.sleep(3)
        messages, before = 100, metric(node, "magpie_log_written_bytes_total")
        for number in range(messages):
            post(node, "/publish", {"topic": "large/text", "payload": f"message {number}", "qos": 1})
        written = (metric(node, "magpie_log_written_bytes_total") - before) / messages
        client = connect(node, f"u{sessions - 1}", f"d{sessions - 1}")
        check(client.expect(packets.PUBLISH).endswith(b"message 0"), "an offline member misses the first message")
        client.close()
    return f"{options.members} members, {sessions} of them with a session, in {seconds:.1f} s; {written:.0f} bytes of log per message and replica"


def measure_memory(options: argparse.Namespace) -> str:
    """A node's resident memory per membership, without sessions. Each user is in ten groups, and each group has 100 members."""
    results = []
    for kind, suffix in (("exact", ""), ("wildcard", "/#")):
        with started(options.magpie) as cluster:
            node, count = cluster.nodes[0], options.memberships
            before = metric(node, "process_resident_memory_bytes")
            seconds = add(node, [(f"user-{number // 10}", f"chat/g/{number % max(count // 100, 10)}{suffix}") for number in range(count)])
            time.sleep(SETTLE_S)
            stored = sum(metric(each, "magpie_memberships") for each in cluster.nodes)
            check(stored == count, f"magpie_memberships is {stored}, not {count}")
            per_membership = (metric(node, "process_resident_memory_bytes") - before) / count
            results.append(f"{kind} filters: {per_membership:.0f} bytes each, added in {seconds:.1f} s")
    return f"{options.memberships} memberships; " + "; ".join(results)


def main() -> None:
    measurements = {"connect": measure_connect, "group": measure_group, "memory": measure_memory}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--only", choices=measurements)
    parser.add_argument("--groups", type=int, default=5000, help="groups of the user that connects")
    parser.add_argument("--members", type=int, default=100_000, help="members of the large group")
    parser.add_argument("--sessions", type=int, default=20_000, help="members that have an offline session")
    parser.add_argument("--memberships", type=int, default=1_000_000, help="memberships for the memory measurement")
    options = parser.parse_args()
    suite = Suite("groups at scale")
    for name, measure in measurements.items():
        if options.only in (None, name):
            suite.step(name, measure, options)
    sys.exit(suite.end())


if __name__ == "__main__":
    main()
