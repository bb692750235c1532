"""Measures chat lists, markers and the publish check. It needs nginx and 4 GB of disk.

The parameter `messages` has the sizes of the history behind the list, separated by commas; each is at least 500,000.
"""

import json
import statistics
import threading
import time
from pathlib import Path

import pytest

import packets
from kit import programs
from kit.chats import ask, device, take
from kit.cluster import Cluster, Node, free_ports
from kit.history import LOG_RETAIN_S, Filler, evict, settle

pytestmark = pytest.mark.timeout(0)

CHATS = 1000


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
        assert len(rows) == CHATS and all(it["newest"] for it in rows), f"{len(rows)} chats"
        assert sum(it["unread"] > 0 for it in rows) == unread, "other chats are unread"
    return spread(times_ms)


def test_chat_list(magpie: Path, parameter) -> None:
    for messages in parameter("messages", "1000000,10000000").split(","):
        print(f"{CHATS:,} chats among {int(messages):,} messages:")
        chat_list(magpie, int(messages))


def chat_list(magpie: Path, messages: int) -> None:
    """Half of the chats have their only message before the load, and the others have 50 that are spread over it."""
    load = Filler(messages, 100)
    quiet = [f"chat/g/{number * load.topics // 500:08}q" for number in range(CHATS // 2)]
    chats = quiet + [load.probe(number).decode() for number in range(0, load.probes, 2)]
    with Cluster(magpie, 1, settings={"cluster.log_retain": f"{LOG_RETAIN_S}s"}).with_chats() as cluster:
        [node] = cluster.nodes
        node.api.keep_history()
        node.api.join([(user, chat) for user in ("daily", "absent") for chat in chats])
        for chat in quiet:
            node.api.publish(chat, "x" * 100)
        load.publish(node)
        settle(node)
        phone = device(node, "daily")
        for row in ask(phone)["chats"][50:]:
            time.sleep(0.01)
            assert "read" in ask(phone, row["topic"], read=row["upto"]), "a marker is refused"
        for user, unread in (("daily", 50), ("absent", CHATS)):
            print(f"{unread} unread chats: {list_times(node, user, unread, False)}; cold: {list_times(node, user, unread, True)}")
        node.kill()


def mark(topic: str, read: str) -> bytes:
    return packets.publish(f"$chats/{topic}", json.dumps({"read": read}).encode(), version=4)


def take_marked(phones: list[packets.Raw], each: int) -> None:
    for phone in phones:
        received = b""
        phone.socket.settimeout(60)
        while received.count(b"}") < each:
            received += phone.socket.recv(65536)
        assert received.count(b'"read"') == each and b'"error"' not in received, f"a marker is refused: {received!r}"


def test_markers(magpie: Path, parameter) -> None:
    members = parameter("members", 10_000)
    with Cluster(magpie, settings={"history.requests_per_second": 1000}).with_chats() as cluster:
        first = cluster.nodes[0]
        first.api.keep_history()
        users = [f"user{number}" for number in range(members)]
        first.api.join([(user, "chat/big") for user in users], qos=0)
        ids = [first.api.publish("chat/big") for _ in range(201)]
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
        print(f"another publisher, idle: {spread(times_ms)}")
        times_ms.clear()
        began, packet = time.monotonic(), mark("chat/big", ids[0])
        for phone in phones:
            phone.send(packet)
        take_marked(phones, 1)
        is_done.set()
        print(f"{members:,} members read one message in {time.monotonic() - began:.2f} s; the other publisher: {spread(times_ms)}")
        began, some = time.monotonic(), phones[:1000]
        for at in range(1, len(ids), 10):
            burst = b"".join(mark("chat/big", it) for it in ids[at:at + 10])
            for phone in some:
                phone.send(burst)
            take_marked(some, 10)
        print(f"{200 * len(some) / (time.monotonic() - began):,.0f} markers a second")


def test_publish_check(magpie: Path, tmp_path: Path) -> None:
    port, load = free_ports(1), Filler(200_000, 100)
    server = f"server {{ listen 127.0.0.1:{port}; return 200 '{json.dumps({'result': 'allow'})}'; }}"
    (tmp_path / "nginx.conf").write_text(f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {server} }}")
    settings = {"publish_check.url": f"http://127.0.0.1:{port}/", "publish_check.filters": "chat/#"}
    with (
        programs.running(["nginx", "-p", tmp_path, "-e", "stderr", "-c", "nginx.conf"], tmp_path / "nginx.log"),
        Cluster(magpie, 1, settings=settings).with_chats() as cluster,
    ):
        [node] = cluster.nodes
        node.api.keep_history()
        began = time.monotonic()
        load.publish(node)
        print(f"{load.messages / (time.monotonic() - began):,.0f} checked messages a second")
