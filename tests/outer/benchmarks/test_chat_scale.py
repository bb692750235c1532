"""Measures chats and the check before publish. Not part of any run: it needs a release build, nginx, an idle machine, and 4 GB of disk.

    python tests/outer/chats/scale.py --magpie target/release/magpie [--only list|markers|check] [--messages 1000000,10000000]
"""

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parent.parent))

from rig import ask, device, join, send, started, take

import packets
from history.scale import LOG_RETAIN_S, Load, evict, settle
from nodes import Node, free_ports
from report import Suite, check, say

CHATS = 1000
GROUP = 10_000


def spread(times_ms: list[float]) -> str:
    p99 = statistics.quantiles(times_ms, n=100, method="inclusive")[98]
    return f"median {statistics.median(times_ms):.1f}, p99 {p99:.1f}, at most {max(times_ms):.1f} ms"


def list_times(node: Node, user: str, unread: int, is_cold: bool) -> str:
    phone, times_ms = device(node, user), []
    for _ in range(20 if is_cold else 100):
        # A list of 1,000 chats counts as ten requests.
        time.sleep(0.1)
        if is_cold:
            evict(node)
        began = time.perf_counter()
        phone.send(packets.publish("$chats/", version=4))
        answer = take(phone, "$chats/")
        times_ms.append((time.perf_counter() - began) * 1000)
        rows = json.loads(answer)["chats"]
        check(len(rows) == CHATS and all(it["newest"] for it in rows), f"{len(rows)} chats")
        check(sum(it["unread"] > 0 for it in rows) == unread, "other chats are unread")
    return spread(times_ms)


def chat_list(magpie: Path, messages: int) -> None:
    """Half of the chats have their only message before the load, and the others have 50 that are spread over it."""
    load = Load(messages, 100)
    quiet = [f"chat/g/{number * load.topics // 500:08}q" for number in range(CHATS // 2)]
    chats = quiet + [load.probe(number).decode() for number in range(0, load.probes, 2)]
    with started(magpie, 1, CLUSTER__LOG_RETAIN=f"{LOG_RETAIN_S}s") as cluster:
        [node] = cluster.nodes
        join(node, [(user, chat) for user in ("daily", "absent") for chat in chats])
        for chat in quiet:
            send(node, chat, "x" * 100)
        load.publish(node)
        settle(node)
        phone = device(node, "daily")
        for row in ask(phone)["chats"][50:]:
            time.sleep(0.01)
            check("read" in ask(phone, row["topic"], read=row["upto"]), "a marker is refused")
        for user, unread in (("daily", 50), ("absent", CHATS)):
            say(f"       {unread} unread chats: {list_times(node, user, unread, False)}; cold: {list_times(node, user, unread, True)}")
        node.kill()


def mark(topic: str, read: str) -> bytes:
    return packets.publish(f"$chats/{topic}", json.dumps({"read": read}).encode(), version=4)


def take_marked(phones: list[packets.Raw], each: int) -> None:
    for phone in phones:
        received = b""
        phone.socket.settimeout(60)
        while received.count(b"}") < each:
            received += phone.socket.recv(65536)
        check(received.count(b'"read"') == each and b'"error"' not in received, f"a marker is refused: {received!r}")


def markers(magpie: Path) -> None:
    with started(magpie, 3, HISTORY__REQUESTS_PER_SECOND="1000") as cluster:
        first = cluster.nodes[0]
        users = [f"user{number}" for number in range(GROUP)]
        join(first, [(user, "chat/big") for user in users], qos=0)
        ids = [send(first, "chat/big") for _ in range(201)]
        phones = [device(cluster.nodes[number % 3], user) for number, user in enumerate(users)]
        publisher, times_ms, is_done = device(first, "publisher"), list[float](), threading.Event()

        def publish() -> None:
            while not is_done.wait(0.005):
                began = time.perf_counter()
                publisher.send(packets.publish("chat/other", b"x", 1, version=4))
                publisher.expect(packets.PUBACK)
                times_ms.append((time.perf_counter() - began) * 1000)

        threading.Thread(target=publish, daemon=True).start()
        time.sleep(3)
        say(f"       another publisher, idle: {spread(times_ms)}")
        times_ms.clear()
        began, packet = time.monotonic(), mark("chat/big", ids[0])
        for phone in phones:
            phone.send(packet)
        take_marked(phones, 1)
        is_done.set()
        say(f"       {GROUP:,} members read one message in {time.monotonic() - began:.2f} s; the other publisher: {spread(times_ms)}")
        began, some = time.monotonic(), phones[:1000]
        for at in range(1, len(ids), 10):
            burst = b"".join(mark("chat/big", it) for it in ids[at:at + 10])
            for phone in some:
                phone.send(burst)
            take_marked(some, 10)
        say(f"       {200 * len(some) / (time.monotonic() - began):,.0f} markers a second")


def checks(magpie: Path) -> str:
    port, load = free_ports(1), Load(200_000, 100)
    with tempfile.TemporaryDirectory() as home:
        server = f"server {{ listen 127.0.0.1:{port}; return 200 '{json.dumps({'result': 'allow'})}'; }}"
        Path(home, "nginx.conf").write_text(f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {server} }}")
        with subprocess.Popen(["nginx", "-p", home, "-e", "stderr", "-c", "nginx.conf"]) as nginx:
            try:
                with started(magpie, 1, PUBLISH_CHECK__URL=f"http://127.0.0.1:{port}/", PUBLISH_CHECK__FILTERS="chat/#") as cluster:
                    began = time.monotonic()
                    load.publish(cluster.nodes[0])
                    return f"{load.messages / (time.monotonic() - began):,.0f} checked messages a second"
            finally:
                nginx.terminate()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--magpie", type=Path, required=True)
    parser.add_argument("--only", choices=["list", "markers", "check"])
    parser.add_argument("--messages", type=lambda sizes: [int(size) for size in sizes.split(",")], default=[10**6, 10**7], help="each at least 500,000")
    options = parser.parse_args()
    suite = Suite("chats at scale")
    for messages in options.messages if options.only in (None, "list") else ():
        suite.step(f"{CHATS:,} chats among {messages:,} messages", chat_list, options.magpie, messages)
    for name, case in (("markers", markers), ("check", checks)):
        if options.only in (None, name):
            suite.step(name, case, options.magpie)
    return suite.end()


if __name__ == "__main__":
    sys.exit(main())
